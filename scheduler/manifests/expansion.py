"""Reads the manifest of one job into the queue, as fast as workers take its items."""

from __future__ import annotations

import asyncio
import functools
import json
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from zoofleet._inputs.reading.budget import SETTING
from zoofleet._outputs.updates.done_items import DONE_REASONS, done_count
from zoofleet._storage.storage import Storage
from zoofleet._wire.backoff import backoff
from zoofleet._wire.names import job_name
from zoofleet.errors import (
    DataLossError,
    InternalError,
    InvalidArgumentError,
    ResourceExhaustedError,
    ThrottledError,
    UnavailableError,
    ZoofleetError,
)
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.fleet.registry import Fleet
from zoofleet.scheduler.manifests.estimate import Estimate
from zoofleet.scheduler.manifests.reader import ManifestReader
from zoofleet.scheduler.manifests.video_reader import VideoReader
from zoofleet.scheduler.manifests.window import Extension, Window
from zoofleet.scheduler.queue.job_policy import weight_of
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import JobRecord, StagedItem
from zoofleet.scheduler.reading.turns import Turns

_log: Final = logging.getLogger(__name__)

PAGE_ITEMS: Final = 1024
"""Most items that are read and stored in one step, for which Redis serves nobody else."""

LONGEST_HOLD: Final = 5.0
"""Most seconds after which another scheduler goes on with the manifests of one that died."""

_MAX_DEATHS: Final = 3
"""Schedulers that may die while they read one place of a manifest before its job fails."""

_ALONE_SECONDS: Final = 20.0
"""How long a manifest at which a scheduler has died is read before the next such one starts."""

_NOTICE_SECONDS: Final = 2.0
"""Time without an item after which a job has a wait reason."""

_YIELD_SECONDS: Final = 0.5
"""How often a reader that waits for room checks whether others need its memory."""

LEAST_PAUSE: Final = 0.05
"""Seconds after a change of a job in which further ones are waited for, since every commit is one."""

_LEAST_TAKEN: Final = 3
"""Items that a worker takes at once, however much each of them is."""

_SHARD_BYTES: Final = 64 * 1024 * 1024
_SHARD_BYTES_PER_WORKER: Final = 32 * 1024 * 1024
"""Bytes of shard members that Redis holds for a job, and further bytes for each worker."""

_FIRST_RETRY: Final = 0.5
_LONGEST_RETRY: Final = 10.0
"""Seconds between two attempts at a manifest that cannot be read at present."""


@dataclass(frozen=True, slots=True)
class Reading:
    """What the manifests of one scheduler share.

    Attributes:
        storage: the files that manifests may be.
        turns: admits their reads.
        surveys: limits the estimates that are made at once.
    """

    queue: Queue
    window: Window
    fleet: Fleet
    config: SchedulerConfig
    storage: Storage
    turns: Turns
    surveys: asyncio.Semaphore


class DeathGuard:
    """Counts the schedulers that die while they read a job's manifest, so that one file cannot kill them all in turn.

    Args:
        window: the steps in Redis.
        job_id: the job.
        scheduler: this scheduler's name.
        suspects: held by the job that is read after such a death, so that the next one is not blamed on others.
    """

    def __init__(self, window: Window, job_id: str, scheduler: str, suspects: asyncio.Lock) -> None:
        self._note = functools.partial(window.note_reading, job_id, scheduler)
        self._suspects = suspects
        self._release: asyncio.TimerHandle | None = None
        self._is_noted = False

    async def begin(self) -> int:
        """Note that a read starts, and return the deaths so far."""
        self._is_noted = True
        deaths = await self._note(is_reading=True)
        if 0 < deaths < _MAX_DEATHS and self._release is None:
            await self._note(is_reading=False)
            await self._suspects.acquire()
            self._release = asyncio.get_running_loop().call_later(_ALONE_SECONDS, self._unlock)
            await self._note(is_reading=True)
        return deaths

    async def end(self, *, has_added: bool = False) -> None:
        """Note that the read has ended. Adding items has done so already."""
        self._unlock()
        is_noted, self._is_noted = self._is_noted, False
        if is_noted and not has_added:
            with suppress(ZoofleetError, TimeoutError):
                async with asyncio.timeout(LONGEST_HOLD):
                    await self._note(is_reading=False)

    def _unlock(self) -> None:
        if self._release is not None:
            self._release.cancel()
            self._release = None
            self._suspects.release()


class Expansion:
    """One job whose manifest is read.

    Args:
        reading: what it shares with the scheduler's other manifests.
        job: the job as it stands.
        change: set at each change of the job.
    """

    def __init__(self, reading: Reading, job: JobRecord, change: asyncio.Event) -> None:
        self._reading = reading
        self._queue, self._window, self._fleet = reading.queue, reading.window, reading.fleet
        self._config, self._counts = reading.config, reading.queue.counts
        self._storage = reading.storage.of(job.spec.tenant)
        self._job = job
        self._change = change
        self._reader = self._new_reader(job)
        is_video = job.spec.tasks[0].HasField("video")
        self._estimate = None if is_video else Estimate(self._storage, job, self._config, reading.surveys, change.set)
        self._hindered_since: float | None = None
        self._pauses = backoff(_FIRST_RETRY, _LONGEST_RETRY)

    def _new_reader(self, job: JobRecord) -> ManifestReader:
        if job.spec.tasks[0].HasField("video"):
            return VideoReader(self._storage, job, self._config, self._reading.turns, self._fleet)
        return ManifestReader(self._storage, job, self._config, self._reading.turns)

    def close(self) -> None:
        """Close the manifest."""
        self._reader.rest()
        if self._estimate is not None:
            self._estimate.stop()

    def _size(self) -> int:
        """Return the maximum unfinished items of the job."""
        weight = weight_of(self._job.spec.tasks[0])
        taken = (max(worker.window // weight, _LEAST_TAKEN) for worker in self._fleet.view.values())
        return max(self._config.manifest_window // weight, 2 * sum(taken), 1)

    def _max_bytes(self) -> int:
        """Return the bytes of shard members at which a job's window is full. Its results need room in the quota too."""
        wanted = _SHARD_BYTES + _SHARD_BYTES_PER_WORKER * len(self._fleet.view)
        return min(wanted, self._config.max_tenant_bytes // 4)

    async def run(self, guard: DeathGuard) -> ZoofleetError | None:
        """Add items until the manifest ends, and return None; or return why the job cannot go on.

        Raises:
            JobNotFoundError: the job has ended.
            AbortedError: another scheduler has added items.
            ZoofleetError: Redis has refused a command.
        """
        while True:
            try:
                room = await self._wait_for_room()
                if (deaths := await guard.begin()) >= _MAX_DEATHS:
                    return InternalError(
                        f"{deaths} schedulers have died while reading {self._reader.uri} after item "
                        f"{self._reader.first}; check the file, and the scheduler's memory limit and {SETTING}"
                    )
                first = self._reader.first
                error = await self._read(room)
                state = await self._extend(self._reader.page) if error is None else None
                await guard.end(has_added=self._reader.first > first)
                if state is not None:
                    if self._reader.is_complete and not self._reader.page:
                        return None
                    if state.full is not None and not state.alone:  # what else is stored will go
                        await self._window.hinder(self._job.job_id, state.full)
                        await asyncio.sleep(self._config.sweep_interval)
                    error = state.full if state.alone else None
            except DataLossError as lost:
                return lost
            except (UnavailableError, ResourceExhaustedError) as away:
                # Redis is away or full. The reader keeps its place, which takes long to find again in a large manifest.
                _log.warning("cannot add items to %s: %s", job_name(self._job.job_id), away)
                await asyncio.sleep(self._config.sweep_interval)
                continue
            if error is None:
                self._hindered_since = None
            elif self._is_final(error):
                return error
            else:
                await self._window.hinder(self._job.job_id, error)
                await asyncio.sleep(
                    max(next(self._pauses), error.retry_after if isinstance(error, ThrottledError) else 0)
                )

    def _is_final(self, error: ZoofleetError) -> bool:
        """Return whether the job ends with an error that keeps it from going on, rather than waits."""
        may_pass = isinstance(error, UnavailableError) or getattr(error, "retry_after", None) is not None
        if self._hindered_since is None:
            self._hindered_since = time.monotonic()
            self._pauses = backoff(_FIRST_RETRY, _LONGEST_RETRY)
        return not may_pass or time.monotonic() - self._hindered_since >= self._config.load_timeout

    async def _wait_for_room(self) -> int:
        """Wait until a good part of the window is free, and return how many items to read."""
        while (state := await self._extend(())).room < max(1, self._size() // 4) or (
            self._reader.cursor and state.item_bytes > self._max_bytes()
        ):
            await self._wait_for_change()
        self._reader.yield_memory()
        return min(state.room, PAGE_ITEMS)

    async def _wait_for_change(self) -> None:
        idle_at = time.monotonic() + self._config.stream_idle
        while not self._change.is_set() and (left := idle_at - time.monotonic()) > 0:
            self._reader.yield_memory()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(left, _YIELD_SECONDS) if self._reader.holds_memory else left):
                    await self._change.wait()
        if not self._change.is_set():
            self._reader.rest()
        self._change.clear()
        await asyncio.sleep(LEAST_PAUSE)

    async def _read(self, most: int) -> ZoofleetError | None:
        """Have the reader's page filled, and return what keeps it from that."""
        reader, limit = self._reader, self._config.max_manifest_items
        was_complete = reader.is_complete
        notices = asyncio.create_task(self._explain_waits())
        try:
            await reader.read(most)
        except ZoofleetError as error:
            return error
        finally:
            notices.cancel()
        done = 0
        if reader.is_complete:
            found = json.loads(reader.skipped or "{}")
            done = done_count(found) + done_count(self._job.spec.skipped)
            if not was_complete:
                self._counts.skipped.update({reason: found.get(reason, 0) for reason in DONE_REASONS})
        if reader.is_complete and not reader.first + len(reader.page) + done:
            skipped = reader.listing.describe_skipped() if reader.listing else ""
            return InvalidArgumentError(f"{reader.uri} lists no items{skipped}; accepted: 1 or more")
        if reader.first + len(reader.page) > limit:
            return ResourceExhaustedError(f"{reader.uri} lists more than {limit} items; split it")
        return None

    async def _explain_waits(self) -> None:
        said = ""
        while True:
            await asyncio.sleep(_NOTICE_SECONDS)
            if (reason := self._reader.wait_reason) is not None and str(reason) != said:
                with suppress(ZoofleetError):
                    await self._window.hinder(self._job.job_id, reason)
                    said = str(reason)

    async def _extend(self, items: Sequence[StagedItem]) -> Extension:
        reader = self._reader
        complete = reader.is_complete and len(items) == len(reader.page)
        skipped = reader.skipped if complete else ""
        state = await self._window.extend(
            self._job,
            reader.first,
            items,
            window=self._size(),
            complete=complete,
            skipped=skipped,
            findings=reader.choices.findings,
            unread=None if self._estimate is None else self._estimate.unread,
        )
        taken = items[: state.items - reader.first]
        self._count(taken)
        if self._estimate is not None:
            self._estimate.note(reader.first, taken)
            is_full = state.room <= 0 or (reader.cursor and state.item_bytes > self._max_bytes())
            if state.items and not reader.is_complete and (is_full or state.items > PAGE_ITEMS):
                self._estimate.start()
        reader.drop(len(taken))
        return state

    def _count(self, items: Sequence[StagedItem]) -> None:
        """Count the shards and members among items that the job has taken."""
        if not items or not items[-1].cursor:
            return
        last = json.loads(self._reader.cursor)["shard"] if self._reader.cursor else ""
        for item in items:
            if shard := json.loads(item.cursor)["shard"]:
                self._counts.shards += shard != last
                self._counts.shard_members["error" if item.status else "queued"] += 1
                self._counts.shard_bytes += len(item.data)
                last = shard
