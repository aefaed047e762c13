"""What there is to do, over all schedulers: results to come by model, and what an item of each model costs."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import chain
from typing import Final, NamedTuple

from zoofleet import _catalog
from zoofleet.errors import ResourceExhaustedError
from zoofleet.scheduler.fleet.registry import WorkerRecord
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import models_pb2

__all__ = ["Backlog", "added_costs", "count_backlog", "device_of", "item_costs"]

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
    """

    tenant: str
    pool: str
    model: str
    results: int
    weight: int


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
        Backlog(tenant.decode(), keys.pool_of(queued), keys.model_of(queued), results, weight)
        for first in range(0, len(jobs), _STEP)
        for tenant, queued, results, weight in await store.run("backlog", *jobs[first : first + _STEP])
        if results > 0
    ]


def device_of(worker: WorkerRecord) -> str:
    """Return `cpu` or `cuda`."""
    return "cuda" if worker.message.device.startswith("cuda") else "cpu"


async def added_costs(store: Store, models: Iterable[str]) -> dict[str, float]:
    """Return the seconds per item on one CPU thread that were measured when ONNX models were added, by pinned name.

    Raises:
        UnavailableError: Redis does not answer.
    """
    names = [model for model in set(models) if model.partition("@")[0] in _catalog.ONNX_BUILDERS]
    if not names:
        return {}
    rows = await store.call_many([("HGET", keys.weights(name.rpartition(":")[2]), "info") for name in names])
    found = (models_pb2.CustomWeights.FromString(row) for row in rows if row)
    return {weights.pinned_model: weights.item_milliseconds / 1000 for weights in found if weights.item_milliseconds}


async def item_costs(store: Store, workers: Iterable[WorkerRecord]) -> Mapping[str, Mapping[str, float]]:
    """Return the device seconds of an item by device and model, also where the workers that have measured it are gone.

    Args:
        store: where it is kept, for all schedulers.
        workers: the live workers. Most of those that have run a model decide what it costs.

    Raises:
        UnavailableError: Redis does not answer.
    """
    found: defaultdict[str, list[float]] = defaultdict(list)
    for worker in workers:
        for model, seconds in worker.item_seconds.items():
            found[f"{device_of(worker)}:{model}"].append(seconds)
    learnt = {name: max(round(statistics.median_low(each) * 1e6), 1) for name, each in found.items()}
    stored = await store.call("HGETALL", keys.COSTS)
    known = {name.decode(): int(cost) for name, cost in stored.items()} | learnt
    # Stored costs never expire, and there is no limit to the number of custom weights.
    if lasting := {name: cost for name, cost in learnt.items() if not _catalog.is_pinned(name)}:
        with suppress(ResourceExhaustedError):  # then it is full of work, and the workers will say it again
            await store.call("HSET", keys.COSTS, *chain.from_iterable(lasting.items()))
    costs: defaultdict[str, dict[str, float]] = defaultdict(dict)
    for name, microseconds in known.items():
        device, _, model = name.partition(":")
        if model.partition("@")[0] in _catalog.all_builders():
            costs[device][model] = microseconds / 1e6
    return costs
