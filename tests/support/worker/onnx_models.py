"""ONNX models in a worker's weights cache, for tests without a scheduler."""

from zoofleet._values.weights import checked_spec
from zoofleet.v1 import models_pb2
from zoofleet.worker.runtime.cache.weights_cache import FILE, WeightsCache, name_of
from zoofleet.worker.runtime.onnx import adding
from zoofleet.worker.runtime.weights.conversion import UPLOAD

UNIT = {"resize_mode": "squash", "mean": [0.0], "std": [1.0]}


async def added(folder, config, graph, outputs="logits", builder="onnx_classifier", preprocessing=UNIT, **spec):
    """Add a model, and return its pinned name."""
    spec = models_pb2.WeightsSpec(model=f"{builder}@m", onnx={"outputs": outputs}, preprocessing=preprocessing, **spec)
    (folder / UPLOAD).write_bytes(graph)
    await adding.add(folder, *checked_spec(spec), (), config)
    pinned = name_of(builder, folder / FILE)
    WeightsCache(config).put(pinned, folder / FILE, ())
    return pinned
