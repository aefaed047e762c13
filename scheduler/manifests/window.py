"""The window of jobs from manifests: the steps in Redis by which their items come and go, each one Lua script."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final

from zoofleet._inputs.cursors import UNCOUNTED, SkipCounts
from zoofleet._wire.names import job_name
from zoofleet._wire.status import to_status
from zoofleet.errors import (
    AbortedError,
    DataLossError,
    JobNotFoundError,
    ResourceExhaustedError,
    ZoofleetError,
)
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.reader import digest
from zoofleet.scheduler.queue.records import JobRecord, StagedItem
from zoofleet.scheduler.queue.retention import make_room
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store

_QUOTA_RETRY: Final = 5.0
"""Seconds after which it is worth while to look again whether a quota has room."""


def _share(limit: int) -> int:
    """Return how much of a quota may be full when items come in: their results need room, or the job fails."""
    return limit - limit // 16


@dataclass(frozen=True, slots=True)
class Extension:
    """What a job has after a step.

    Attributes:
        items: the number of items that came from its manifest so far.
        room: the number of items that it has room for.
        full: the quota that keeps further items out; None where none does.
        alone: whether the job waits for itself there: all its items are done, and its results take most of the quota,
            or what else there is waits likewise.
        item_bytes: the size of the items that Redis holds of it.
    """

    items: int
    room: int
    full: ResourceExhaustedError | None
    alone: bool
    item_bytes: int = 0


class Window:
    """The jobs whose manifests are being read.

    Every method raises what those of `Queue` raise where Redis fails.

    Args:
        store: the connection to Redis.
        config: the scheduler's limits.
    """

    def __init__(self, store: Store, config: SchedulerConfig) -> None:
        self._store = store
        self._config = config

    async def share(self, scheduler: str, duration: float, held: Collection[str]) -> frozenset[str]:
        """Return the ids of the jobs whose manifests a scheduler is to read for the next `duration` seconds.

        Args:
            scheduler: the scheduler, by a name that no other one has.
            duration: the seconds after which others may take the jobs over.
            held: the jobs whose manifests it reads already.
        """
        jobs = await self._store.run("share", scheduler, round(duration * 1000), *held)
        return frozenset(job.decode() for job in jobs)

    async def shorten_hold(self, job_id: str, seconds: float) -> None:
        """Let other schedulers take a job's manifest so many seconds sooner."""
        await self._store.call("ZADD", f"{keys.ROOT}:expanding", "XX", "INCR", -round(1000 * seconds), job_id)

    async def extend(
        self,
        job: JobRecord,
        first: int,
        items: Sequence[StagedItem],
        *,
        window: int,
        complete: bool,
        skipped: SkipCounts = UNCOUNTED,
        findings: str = "",
        unread: int | None = None,
    ) -> Extension:
        """Add the next items to a job, as many as it has room for, and drop those that are done.

        Args:
            job: the job.
            first: the index of the first of these items, from 0.
            items: the items; none to learn how much room there is.
            window: the maximum unfinished items of the job.
            complete: whether the manifest ends with these items.
            skipped: `Job.skipped` at the end of the manifest, if `complete`.
            findings: `Choices.findings`.
            unread: the estimated plain items from `first` on, for the autoscaler; None keeps the last estimate.

        Raises:
            JobNotFoundError: there is no such job, or it expects no items.
            AbortedError: the job has another number of items than `first`: somebody else reads its manifest, too.
            DataLossError: Redis has lost some of the job.
        """
        config = self._config
        fields = [field for item in items for field in (item.item_id, item.data, item.status)]
        notes = [(item.skipped.stored, item.cursor.stored if item.cursor else "", item.source_bytes) for item in items]
        tail = digest(items[-1]) if items else ""
        outcome, *numbers = await self._store.run(
            "extend",
            job.job_id,
            first,
            int(complete),
            window,
            _share(config.max_tenant_bytes),
            _share(config.max_stored_bytes),
            *fields,
            json.dumps([*notes, [skipped.stored, findings, "" if unread is None else unread, tail]]),
        )
        name = job_name(job.job_id)
        if outcome == b"GONE":
            raise JobNotFoundError(f"{name} accepts no more items")
        if outcome == b"MOVED":
            raise AbortedError(f"{name} does not have {first} items")
        if outcome == b"LOST":
            raise DataLossError("Redis has lost items of this job; submit it again")
        count, room, result_bytes, is_deadlocked, item_bytes, kept = numbers
        if outcome == b"OK" or await self._make_room(job, items[count - first]):
            return Extension(count, room, None, alone=False, item_bytes=item_bytes)
        if outcome == b"TENANT":
            limit, held = config.max_tenant_bytes, f"tenant {job.spec.tenant!r} has"
        else:
            limit, held = config.max_stored_bytes, "all tenants have"
        full = ResourceExhaustedError(
            f"{held} nearly reached the limit of {limit} bytes of items and results", _QUOTA_RETRY
        )
        alone = not kept and (2 * result_bytes > limit or bool(is_deadlocked))
        return Extension(count, room, full, alone, item_bytes)

    async def _make_room(self, job: JobRecord, item: StagedItem) -> bool:
        """Delete finished jobs for an item that the quotas keep out, and return whether there is room for it now."""
        config = self._config
        size = len(item.item_id) + len(item.data) + len(job.spec.tasks) * len(item.status)
        limits = replace(
            config,
            max_tenant_bytes=_share(config.max_tenant_bytes),
            max_stored_bytes=_share(config.max_stored_bytes),
        )
        return await make_room(self._store, limits, job.spec.tenant, size)

    async def note_reading(self, job_id: str, scheduler: str, *, is_reading: bool) -> int:
        """Note whether a scheduler reads a job's manifest. Return how many have died at it since its last items."""
        return int(await self._store.run("reading", job_id, scheduler, int(is_reading)))

    async def hinder(self, job_id: str, error: ZoofleetError) -> None:
        """Note what keeps a job's manifest from being read on, until further items come."""
        await self._store.run("hinder", job_id, to_status(error).SerializeToString())
