"""The watchdog: detects stalls, logs each one once, and reports them to the metrics and the status page."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from dataclasses import dataclass, replace
from typing import Final

from zoofleet._catalog import ModelName
from zoofleet._wire.names import job_name
from zoofleet.errors import ZoofleetError
from zoofleet.scheduler.fleet.registry import Fleet
from zoofleet.scheduler.queue.stats import Census, Counts, take_census
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store

__all__ = ["STALLS", "Stall", "Watchdog"]

_log: Final = logging.getLogger(__name__)

STALLS: Final = ("job", "lease", "event_loop")
"""The kinds of stall."""

_TICK_SECONDS: Final = 1.0
_LAG_SECONDS: Final = 2.0
"""Event loop lag in seconds above which a stall is reported. The lag delays every gRPC response."""

_LOOK_SECONDS: Final = 10.0
"""Seconds between checks of the queue."""

_STALL_SECONDS: Final = 60.0
"""Seconds that items may wait while a suitable worker is idle before that is a stall. It exceeds any error backoff."""


@dataclass(frozen=True, slots=True)
class Stall:
    """Something that is stuck.

    Attributes:
        kind: one of `STALLS`.
        text: a description for logs and the status page.
        tenant: the affected tenant; empty if the stall affects the whole cluster.
    """

    kind: str
    text: str
    tenant: str = ""


class Watchdog:
    """Detects stalls. Every scheduler runs one, and all find the same stalls, except for their own event loop lag.

    Args:
        store: the connection to Redis.
        fleet: the live workers.
        counts: the counters in which stalls are recorded.
    """

    def __init__(self, store: Store, fleet: Fleet, counts: Counts) -> None:
        self._store = store
        self._fleet = fleet
        self._counts = counts
        self._found: dict[tuple[str, ...], Stall] = {}
        self._waiting_since: dict[tuple[str, str, str], tuple[float, int]] = {}
        """By tenant, model and pool: the time since which items have waited despite idle workers, and their count."""
        self._lag: Stall | None = None
        self._lagged = -math.inf

    @property
    def stalls(self) -> list[Stall]:
        """The current stalls, including an event loop stall of this scheduler within the last minute."""
        is_recent = self._lag is not None and time.monotonic() - self._lagged < _STALL_SECONDS
        return [*self._found.values(), *([self._lag] if self._lag is not None and is_recent else ())]

    async def run(self) -> None:
        """Watch until cancelled."""
        looked = -math.inf
        while True:
            before = time.monotonic()
            await asyncio.sleep(_TICK_SECONDS)
            now = time.monotonic()
            self._note_lag(now, now - before - _TICK_SECONDS)
            if now - looked >= _LOOK_SECONDS:
                looked = now
                await self.look(now)

    def _note_lag(self, now: float, lag: float) -> None:
        if lag > _LAG_SECONDS:
            is_new = now - self._lagged > _STALL_SECONDS
            self._lagged, self._lag = now, Stall("event_loop", f"a scheduler was unresponsive for {lag:.1f} s")
            if is_new:
                self._report(self._lag)

    def _report(self, stall: Stall) -> None:
        self._counts.stalls[stall.kind] += 1
        _log.error("stuck: %s", stall.text)

    async def look(self, now: float) -> None:
        """Check the queue for stalls. `now` is a `time.monotonic()`.

        While Redis is unavailable, the known stalls stay unchanged. Other components report that outage.
        """
        try:
            census = await take_census(self._store)
            if self._store.trouble is not None or not self._store.is_settled:
                self._waiting_since.clear()
                return
            found = await self._idle_jobs(census, now)
        except ZoofleetError:
            return
        if census.forgotten:
            text = f"{census.forgotten} leases expired long ago, and no scheduler has reclaimed them"
            found["lease",] = Stall("lease", text)
        for key in found.keys() - self._found.keys():
            self._report(found[key])
        for key in self._found.keys() - found.keys():
            _log.info("stall resolved: %s", self._found[key].text)
        self._found = found

    async def _idle_jobs(self, census: Census, now: float) -> dict[tuple[str, ...], Stall]:
        claimable = replace(census, waiting=tuple(each for each in census.waiting if each.is_claimable))
        waiting = claimable.items_by(lambda each: (each.tenant, each.model, each.pool))
        before, self._waiting_since = self._waiting_since, {}
        found: dict[tuple[str, ...], Stall] = {}
        for (tenant, model, pool), items in waiting.items():
            # A tenant with running items may be waiting on itself: it has a concurrency limit, and some items run
            # alone.
            if census.running.get(tenant) or not self._has_free_worker(model, pool):
                continue
            if await self._store.call("HEXISTS", keys.refusals(model, pool), "status"):  # the job says why it waits
                continue
            since, had = before.get((tenant, model, pool), (now, items))
            self._waiting_since[tenant, model, pool] = (since if items >= had else now), items
            if items >= had and now - since >= _STALL_SECONDS:
                text = f"{items} items of {model} are queued but not dispatched, although workers are idle"
                if entries := await self._store.call("ZRANGE", keys.lane(tenant, model, pool), 0, 0):
                    text = f"{job_name(entries[0].decode().partition(':')[0])}: {text}"
                found["job", tenant, model, pool] = Stall("job", text, tenant)
        return found

    def _has_free_worker(self, model: str, pool: str) -> bool:
        builder, _, weights = model.partition("@")  # not parsed: a newer scheduler may have queued it
        able = self._fleet.able(ModelName(builder, weights), pool=pool)
        return any(not worker.inflight_items for worker in able)
