"""What items cost the device, as heartbeats tell it."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest
from tests.support.worker.calls import item, png, run

from zoofleet._wire.kinds import TaskKind
from zoofleet.v1 import vision_pb2
from zoofleet.worker import Worker
from zoofleet.worker.engine.costs import ItemCosts
from zoofleet.worker.engine.measurements import Measurements


def test_a_batch_counts_by_its_items_and_old_ones_fade() -> None:
    costs = ItemCosts()
    assert costs.seconds() == {}
    costs.ran("a", 1, 5.0)  # the first batch of a model is slow
    assert costs.seconds() == {"a": 5.0}
    for _ in range(100):
        costs.ran("a", 4, 0.2)
        costs.ran("b", 1, 1.0)
    assert costs.seconds() == {"a": pytest.approx(0.05, rel=0.01), "b": pytest.approx(1.0)}


@pytest.mark.slow
async def test_heartbeats_say_what_an_item_costs(worker: Worker) -> None:
    models = {name: vision_pb2.Task(model=f"{name}@random") for name in ("mobilenet_v3_small", "resnet50")}
    image = png(8, 8, [bytes(8)] * 8)
    for task in models.values():
        for _ in range(3):
            await run(worker.address, TaskKind.CLASSIFY, task, [item(image) for _ in range(4)])
    assert worker.status().direct_load > 0
    costs = {loaded.model: loaded.item_milliseconds for loaded in worker.status().loaded_models}
    assert 0 < costs["mobilenet_v3_small@random"] < costs["resnet50@random"] < 60_000


def test_direct_load_counts_only_recent_work_outside_jobs():
    measurements, start = Measurements(), time.monotonic()
    batch = [
        SimpleNamespace(group=("m",), bulk=bulk, decode_seconds=0, queued=0, prepared=SimpleNamespace(max_batch=4))
        for bulk in (True, True, True, False)
    ]
    measurements.ran(batch[:3], 0, 0, busy=20)
    assert measurements.direct_load(start + 1) == 0
    measurements.ran(batch, 0, 0, busy=12)
    assert measurements.direct_load(start + 2) == pytest.approx(3 / 30)
    assert measurements.direct_load(start + 33) == 0
