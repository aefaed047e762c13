"""Brings the items of manifests into the queue, a window at a time, so that a job may have any number of them.

Every scheduler runs an `Expander`. They share the jobs out by holds that lapse, so that a job whose scheduler has died
goes on elsewhere. Whoever reads a manifest, `lua/manifests/extend.lua` takes each of its items once.
"""

from __future__ import annotations

import asyncio
import functools
import json
import logging
import time
import uuid
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final

from zoofleet._formats.done_items import DONE_REASONS, done_count
from zoofleet._serving.faults import fault
from zoofleet._serving.reading.budget import SETTING
from zoofleet._serving.storage.storage import Storage
from zoofleet._wire.backoff import backoff
from zoofleet._wire.names import job_name
from zoofleet.errors import (
    AbortedError,
    DataLossError,
    InternalError,
    InvalidArgumentError,
    JobNotFoundError,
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
from zoofleet.scheduler.queue.stats import Counts
from zoofleet.scheduler.reading.turns import Turns
from zoofleet.scheduler.store.store import Store

_log: Final = logging.getLogger(__name__)

_PAGE_ITEMS: Final = 1024
"""Most items that are read and stored in one step, for which Redis serves nobody else."""

_LONGEST_HOLD: Final = 5.0
"""Most seconds after which another scheduler goes on with the manifests of one that died."""

_MAX_DEATHS: Final = 3
"""Schedulers that may die while they read one place of a manifest before its job fails."""

_ALONE_SECONDS: Final = 20.0
"""How long a manifest at which a scheduler has died is read before the next such one starts."""

_NOTICE_SECONDS: Final = 2.0
"""Time without an item after which a job has a wait reason."""

_YIELD_SECONDS: Final = 0.5
"""How often a reader that waits for room checks whether others need its memory."""

_LEAST_PAUSE: Final = 0.05
"""Seconds after a change of a job in which further ones are waited for, since every commit is one."""

_LEAST_TAKEN: Final = 3
"""Items that a worker takes at once, however much each of them is."""

_SHARD_BYTES: Final = 64 * 1024 * 1024
_SHARD_BYTES_PER_WORKER: Final = 32 * 1024 * 1024
"""Bytes of shard members that Redis holds for a job, and further bytes for each worker."""

_SURVEYS: Final = 4
"""Manifests whose size is surveyed at once."""

_FIRST_RETRY: Final = 0.5
_LONGEST_RETRY: Final = 10.0
"""Seconds between two attempts at a manifest that cannot be read at present."""


class Expander:
    """Reads the manifests of unfinished jobs, as fast as workers get on.

    Args:
        queue: the queue that holds the jobs.
        fleet: the live workers, which must not run out of items.
        store: the connection to Redis, whose events say that a job has changed.
        config: the scheduler's limits and times.
    """

    def __init__(self, queue: Queue, fleet: Fleet, store: Store, config: SchedulerConfig) -> None:
        self._queue = queue
        self._fleet = fleet
        self._store = store
        self._config = config
        self._storage = Storage(config.uri_prefixes, config.uri_networks, config.anonymous_prefixes)
        self._window = Window(store, config)
        self._name = uuid.uuid4().hex
        self._turns = Turns()
        self._suspects = asyncio.Lock()
        self._surveys = asyncio.Semaphore(_SURVEYS)
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Read manifests until cancelled."""
        hold = min(self._config.lease / 2, _LONGEST_HOLD)
        wake = asyncio.Event()
        try:
            with self._store.listening("expand", lambda _: wake.set()):
                while True:
                    wake.clear()
                    try:
                        self._follow(await self._window.share(self._name, hold, self._tasks))
                    except ZoofleetError as error:
                        _log.warning("cannot assign manifests to schedulers: %s", error)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(min(self._config.sweep_interval, hold / 3)):
                            await wake.wait()
        finally:
            self._follow(())
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _follow(self, jobs: Collection[str]) -> None:
        """Read the manifests of these jobs, and no others."""
        for job_id in self._tasks.keys() - jobs:
            self._tasks[job_id].cancel()
        for job_id in set(jobs) - self._tasks.keys():
            task = asyncio.create_task(self._expand(job_id))
            self._tasks[job_id] = task
            task.add_done_callback(lambda _, job_id=job_id: self._tasks.pop(job_id))  # type: ignore[misc]

    async def _expand(self, job_id: str) -> None:
        """Read a job's manifest to its end, whatever happens to Redis meanwhile."""
        change = asyncio.Event()
        with self._store.listening(f"job {job_id}", lambda _: change.set()):
            while True:
                try:
                    job = await self._queue.get(job_id)
                    if job.expanding:
                        storage = self._storage.of(job.spec.tenant)
                        weight = weight_of(job.spec.tasks[0])
                        if job.spec.tasks[0].HasField("video"):
                            reader: ManifestReader = VideoReader(storage, job, self._config, self._turns, self._fleet)
                            estimate = None
                        else:
                            reader = ManifestReader(storage, job, self._config, self._turns)
                            estimate = Estimate(storage, job, self._config, self._surveys, change.set)
                        size = functools.partial(self._window_size, weight)
                        expansion = _Expansion(
                            job,
                            reader,
                            self._window,
                            self._config,
                            size,
                            self._window_bytes,
                            change,
                            self._queue.counts,
                            estimate,
                        )
                        guard = _DeathGuard(self._window, job_id, self._name, self._suspects)
                        try:
                            failure = await expansion.run(guard)
                        finally:
                            reader.rest()
                            if estimate is not None:
                                estimate.stop()
                            await guard.end()
                        if failure is not None:
                            await self._queue.fail(job_id, failure)
                    return
                except JobNotFoundError:
                    return  # it has ended
                except AbortedError:
                    await asyncio.sleep(_LEAST_PAUSE)  # another scheduler has added items: look again where it stands
                except ZoofleetError as error:
                    _log.warning("cannot add items to %s: %s", job_name(job_id), error)
                    await asyncio.sleep(self._config.sweep_interval)
                except Exception:  # noqa: BLE001 - else the job would wait for ever
                    await self._queue.fail(job_id, fault(f"reading the manifest of {job_name(job_id)}"))
                    return

    def _window_size(self, weight: int) -> int:
        """Return the most items of a job that Redis holds at once, each of which is taken for `weight` plain ones."""
        taken = (max(worker.window // weight, _LEAST_TAKEN) for worker in self._fleet.view.values())
        return max(self._config.manifest_window // weight, 2 * sum(taken), 1)

    def _window_bytes(self) -> int:
        """Return the bytes of shard members at which a job's window is full. Its results need room in the quota too."""
        wanted = _SHARD_BYTES + _SHARD_BYTES_PER_WORKER * len(self._fleet.view)
        return min(wanted, self._config.max_tenant_bytes // 4)


class _DeathGuard:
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
                async with asyncio.timeout(_LONGEST_HOLD):
                    await self._note(is_reading=False)

    def _unlock(self) -> None:
        if self._release is not None:
            self._release.cancel()
            self._release = None
            self._suspects.release()


class _Expansion:
    """One job whose manifest is read.

    Args:
        job: the job as it stands.
        reader: reads its manifest from there on.
        window: the steps in Redis.
        config: the scheduler's limits and times.
        size: returns the maximum unfinished items of the job.
        max_bytes: returns the most bytes of those items, if they are members of shards.
        change: set at each change of the job.
        counts: the scheduler's metrics.
        estimate: of the unread items; None if there is no way to tell.
    """

    def __init__(
        self,
        job: JobRecord,
        reader: ManifestReader,
        window: Window,
        config: SchedulerConfig,
        size: Callable[[], int],
        max_bytes: Callable[[], int],
        change: asyncio.Event,
        counts: Counts,
        estimate: Estimate | None,
    ) -> None:
        self._job = job
        self._reader = reader
        self._window = window
        self._config = config
        self._size = size
        self._max_bytes = max_bytes
        self._change = change
        self._counts = counts
        self._estimate = estimate
        self._hindered_since: float | None = None
        self._pauses = backoff(_FIRST_RETRY, _LONGEST_RETRY)

    async def run(self, guard: _DeathGuard) -> ZoofleetError | None:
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
                error = await self._read(min(room, _PAGE_ITEMS))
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
        """Wait until a good part of the window is free, and return for how many items there is room."""
        while (state := await self._extend(())).room < max(1, self._size() // 4) or (
            self._reader.cursor and state.item_bytes > self._max_bytes()
        ):
            idle_at = time.monotonic() + self._config.stream_idle
            while not self._change.is_set() and (left := idle_at - time.monotonic()) > 0:
                self._reader.yield_memory()
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(left, _YIELD_SECONDS) if self._reader.holds_memory else left):
                        await self._change.wait()
            if not self._change.is_set():
                self._reader.rest()
            self._change.clear()
            await asyncio.sleep(_LEAST_PAUSE)
        self._reader.yield_memory()
        return state.room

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
            if state.items and not reader.is_complete and (is_full or state.items > _PAGE_ITEMS):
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
