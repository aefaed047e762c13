"""ONNX models in a worker's weights cache, for tests without a scheduler."""

import asyncio

from zoofleet._values.weights import checked_spec
from zoofleet.v1 import models_pb2
from zoofleet.worker.runtime.cache.weights_cache import FILE, WeightsCache, name_of
from zoofleet.worker.runtime.onnx import adding
from zoofleet.worker.runtime.runners.plan import PlanState
from zoofleet.worker.runtime.weights.conversion import UPLOAD

UNIT = {"resize_mode": "squash", "mean": [0.0], "std": [1.0]}


async def added(folder, config, graph, outputs="logits", builder="onnx_classifier", preprocessing=UNIT, **spec):
    """Add a model, and return its pinned name."""
    spec = models_pb2.WeightsSpec(model=f"{builder}@m", preprocessing=preprocessing, **spec)
    spec.onnx.outputs = outputs
    (folder / UPLOAD).write_bytes(graph)
    await adding.add(folder, *checked_spec(spec), (), config)
    pinned = name_of(builder, folder / FILE)
    WeightsCache(config).put(pinned, folder / FILE, ())
    return pinned


async def searched(served, task, image):
    """Run an item that asks for FAST, and return its model's runner once the search has ended."""
    await served.outcome(task, image)
    runner = served.models.residents[-1].runner
    async with asyncio.timeout(280):
        while runner.plans[()].state is PlanState.BUILDING:  # noqa: ASYNC110 - a thread changes it
            await asyncio.sleep(0.05)
    return runner
