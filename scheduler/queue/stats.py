"""Queue statistics. They are for metrics, and never drive scheduling decisions."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeVar

from zoofleet._serving.telemetry.histograms import Names
from zoofleet.errors import ZoofleetError
from zoofleet.scheduler.queue.backlog import Backlog, count_backlog
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store

__all__ = ["MAX_TENANTS", "Census", "Censuses", "Counts", "take_census"]

_TENANTS: Final = 5_000
"""Maximum tenants for which a census reads per-tenant figures."""

_FRESH_SECONDS: Final = 1.0

MAX_TENANTS: Final = 20
"""Maximum tenants that get metric series of their own."""

_K = TypeVar("_K", bound=Hashable)


@dataclass(slots=True)
class Counts:
    """Counters of this scheduler's queue operations since it started.

    Attributes:
        claims: claims, by outcome: `leased` or `empty`.
        items: items leased, by tenant.
        skipped: items skipped because an earlier run finished them, by reason: `done` or `done_by_name`.
        commits: commits of results, by outcome: `committed` or `lease_lost`.
        results: results committed, by whether they were errors: `ok` or `error`.
        releases: requeued chunks, by cause.
        expired_leases: leases that were requeued because they were not renewed.
        stalls: stalls that the watchdog found, by kind.
        table_commits: commits to Delta tables, by outcome: `committed` or `conflict`.
        appended_items: items that were added to open jobs.
        repeated_items: items of producers whose ids an open job already had.
        append_wait_seconds: the time for which their senders have waited for space.
        table_rows, part_rows: rows removed from tables and from folders of parts, by reason: `replaced` or `pruned`.
        table_bytes: the size of the data files that those commits added.
        shards: shards from which items were read.
        shard_members: their members, by whether they were `queued` or an `error`.
        shard_bytes: the bytes of the queued members.
        ranges: leased ranges, by outcome: run by a `worker`, `requeued`, or read by the `scheduler`.
        exclusions: the times that a worker could not read a file that another one can.
        failed_jobs: the jobs that have failed on any scheduler.
        output_errors: failed attempts to write an output.
        http_requests: requests to the HTTP API, by status.
        direct_calls: the direct calls that have ended, by protocol and the name of their gRPC status code.
        direct_items: the items of direct calls, by protocol and outcome.
    """

    claims: Counter[str] = field(default_factory=Counter)
    items: Counter[str] = field(default_factory=Counter)
    skipped: Counter[str] = field(default_factory=Counter)
    commits: Counter[str] = field(default_factory=Counter)
    results: Counter[str] = field(default_factory=Counter)
    releases: Counter[str] = field(default_factory=Counter)
    expired_leases: int = 0
    stalls: Counter[str] = field(default_factory=Counter)
    table_commits: Counter[str] = field(default_factory=Counter)
    table_rows: Counter[str] = field(default_factory=Counter)
    appended_items: int = 0
    repeated_items: int = 0
    append_wait_seconds: float = 0.0
    part_rows: Counter[str] = field(default_factory=Counter)
    table_bytes: int = 0
    shards: int = 0
    shard_members: Counter[str] = field(default_factory=Counter)
    shard_bytes: int = 0
    ranges: Counter[str] = field(default_factory=Counter)
    exclusions: int = 0
    failed_jobs: int = 0
    output_errors: int = 0
    http_requests: Counter[str] = field(default_factory=Counter)
    direct_items: Counter[tuple[str, str]] = field(default_factory=Counter)
    direct_calls: Counter[tuple[str, str]] = field(default_factory=Counter)
    _tenants: Names = field(default_factory=lambda: Names(MAX_TENANTS))

    def leased(self, tenant: str, items: int) -> None:
        """Count a leased chunk and its items."""
        self.claims["leased"] += 1
        self.dispatched(tenant, items)

    def dispatched(self, tenant: str, items: int) -> None:
        """Count the items of a chunk, or of a step of a range."""
        self.items[self._tenants.label(tenant)] += items

    def note_failure(self, job_id: str) -> None:
        """Count a `failed` event. An empty id signals a gap in the events, and is not counted."""
        self.failed_jobs += bool(job_id)

    def committed(self, results: int, errors: int) -> None:
        """Count results that were committed together."""
        self.commits["committed"] += 1
        self.results["ok"] += results - errors
        self.results["error"] += errors


@dataclass(frozen=True, slots=True)
class Census:
    """A snapshot of the queue's contents, across all schedulers.

    Attributes:
        waiting: the backlog of each task that has items waiting for a worker.
        running: leased items, by tenant.
        stored_bytes: bytes of items and results in Redis, by tenant.
        blob_bytes: bytes in the blob store, by tenant.
        all_bytes: bytes of items and results in Redis, of all tenants.
        leases: number of leases.
        letters: number of dead letters.
        forgotten: number of leases that expired long ago but that no scheduler has requeued.
        weights_bytes: bytes of custom weights, by tenant.
    """

    waiting: tuple[Backlog, ...]
    running: dict[str, int]
    stored_bytes: dict[str, int]
    blob_bytes: dict[str, int]
    all_bytes: int
    leases: int
    letters: int
    forgotten: int
    weights_bytes: dict[str, int] = field(default_factory=dict)

    def items_by(self, key: Callable[[Backlog], _K]) -> dict[_K, int]:
        """Return the number of waiting items, grouped by `key`."""
        counts: Counter[_K] = Counter()
        for each in self.waiting:
            counts[key(each)] += each.waiting
        return dict(counts)

    def age_by(self, key: Callable[[Backlog], _K]) -> dict[_K, float]:
        """Return the age in seconds of the oldest job with waiting items, grouped by `key`."""
        ages: dict[_K, float] = {}
        for each in self.waiting:
            ages[key(each)] = max(each.age, ages.get(key(each), 0.0))
        return ages


class Censuses:
    """Caches the census, or its error, for a second, so that concurrent callers share one.

    Args:
        store: the connection to Redis.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._last: Census | ZoofleetError | None = None
        self._taken = -math.inf
        self._lock = asyncio.Lock()

    async def latest(self) -> Census:
        """Return the latest census.

        Raises:
            UnavailableError: Redis did not answer.
        """
        async with self._lock:
            if self._last is None or time.monotonic() - self._taken >= _FRESH_SECONDS:
                try:
                    self._last = await take_census(self._store)
                except ZoofleetError as error:
                    self._last = error
                self._taken = time.monotonic()
            if isinstance(self._last, ZoofleetError):
                raise self._last
            return self._last


async def take_census(store: Store) -> Census:
    """Read a snapshot of the queue's contents from Redis.

    Raises:
        UnavailableError: Redis does not answer.
    """
    running, stored, blobs, *totals = await store.run("census", _TENANTS)
    waiting = (each for each in await count_backlog(store) if each.waiting)
    weights = {tenant.decode(): int(size) for tenant, size in (await store.call("HGETALL", keys.WEIGHTS_BYTES)).items()}
    census = Census(tuple(waiting), _numbers(running), _numbers(stored), _numbers(blobs), *totals)
    return replace(census, weights_bytes=weights)


def _numbers(flat: Sequence[Any]) -> dict[str, int]:
    pairs: Iterable[tuple[bytes, bytes]] = zip(flat[::2], flat[1::2], strict=True)
    return {name.decode(): int(number) for name, number in pairs if name != b"*"}
