"""Estimates the device time per queued item, by model and device."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import chain

from zoofleet import _catalog
from zoofleet.errors import ResourceExhaustedError
from zoofleet.scheduler.fleet.registry import WorkerRecord
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import models_pb2

__all__ = ["added_costs", "device_of", "refresh_item_costs"]


def device_of(worker: WorkerRecord) -> str:
    """Return `cpu` or `cuda`."""
    return "cuda" if worker.message.device.startswith("cuda") else "cpu"


async def added_costs(store: Store, models: Iterable[str]) -> dict[str, float]:
    """Return the seconds per item on one CPU thread of ONNX models, by pinned name, as measured when each was added.

    Raises:
        UnavailableError: Redis does not answer.
    """
    names = [model for model in set(models) if model.partition("@")[0] in _catalog.ONNX_BUILDERS]
    if not names:
        return {}
    rows = await store.call_many([("HGET", keys.weights(name.rpartition(":")[2]), "info") for name in names])
    found = (models_pb2.CustomWeights.FromString(row) for row in rows if row)
    return {weights.pinned_model: weights.item_milliseconds / 1000 for weights in found if weights.item_milliseconds}


async def refresh_item_costs(store: Store, workers: Iterable[WorkerRecord]) -> Mapping[str, Mapping[str, float]]:
    """Return the device seconds per item, by device and then model, and save the live workers' figures in Redis.

    The saved figures supply the cost of models that no live worker has measured.

    Args:
        store: the connection to Redis, through which all schedulers share the costs.
        workers: the live workers. A model's cost is the median over the workers that have measured it.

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
    # Do not save the costs of custom weights: saved costs never expire, and there may be any number of such weights.
    if lasting := {name: cost for name, cost in learnt.items() if not _catalog.is_pinned(name)}:
        with suppress(ResourceExhaustedError):  # Redis is full; a later call saves the costs
            await store.call("HSET", keys.COSTS, *chain.from_iterable(lasting.items()))
    costs: defaultdict[str, dict[str, float]] = defaultdict(dict)
    for name, microseconds in known.items():
        device, _, model = name.partition(":")
        if model.partition("@")[0] in _catalog.all_builders():
            costs[device][model] = microseconds / 1e6
    return costs
