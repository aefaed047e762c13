"""Counts the work that is left, for autoscalers, metrics and the status page."""

from __future__ import annotations

from itertools import chain
from typing import Final, NamedTuple

from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store

_MOST_JOBS: Final = 10_000
"""Jobs that are counted at most. So many are enough to want every worker that there may be."""

_STEP: Final = 200
"""Jobs that are counted in one step of Redis, which serves nobody else meanwhile."""


class Backlog(NamedTuple):
    """The results that one task of a job still needs, with those of its manifest's unread part.

    Attributes:
        tenant: the job's tenant.
        pool: the job's pool; "" for any worker.
        model: the task's model.
        results: their number.
        weight: the number of plain items that they are as much work as.
        leased: those of the results that workers are computing as items.
        priority: the job's priority.
        age: seconds since the job was created.
        is_claimable: whether a worker could start some of the job now.
    """

    tenant: str
    pool: str
    model: str
    results: int
    weight: int
    leased: int
    priority: int
    age: float
    is_claimable: bool

    @property
    def waiting(self) -> int:
        """The results that are not leased."""
        return max(self.results - self.leased, 0)


async def count_backlog(store: Store) -> list[Backlog]:
    """Return what unfinished jobs still need. Paused jobs need nothing.

    Raises:
        UnavailableError: Redis does not answer.
    """
    lanes, running, postponed, alone, expanding = await store.call_many(
        [
            ("HKEYS", f"{keys.ROOT}:turns"),
            ("HKEYS", f"{keys.ROOT}:running"),
            ("ZRANGE", f"{keys.ROOT}:postponed", 0, _MOST_JOBS),
            ("ZRANGE", f"{keys.ROOT}:heads:~", 0, -1),
            ("ZRANGE", f"{keys.ROOT}:expanding", 0, _MOST_JOBS),
        ]
    )
    # A job stays among its tenant's active ones until it ends, so that nothing is missed between two steps.
    members = await store.call_many(
        [("SMEMBERS", keys.tenant_active(tenant.decode())) for tenant in {*lanes, *running}]
        + [("ZRANGE", f"{keys.ROOT}:lane:~:{model.decode()}", 0, _MOST_JOBS) for model in alone]
    )
    # Entries of lanes begin with their job.
    jobs = list({member.partition(b":")[0] for member in chain(postponed, expanding, *members)})[:_MOST_JOBS]
    return [
        Backlog(
            tenant.decode(),
            keys.pool_of(queued),
            keys.model_of(queued),
            results,
            weight,
            leased,
            priority,
            age / 1000,
            bool(is_claimable),
        )
        for first in range(0, len(jobs), _STEP)
        for tenant, queued, results, weight, leased, priority, age, is_claimable in await store.run(
            "backlog", *jobs[first : first + _STEP]
        )
        if results > 0
    ]
