"""An ONNX model on a GPU worker whose ONNX Runtime has no CUDA provider."""

import pytest
from tests.support import onnx_graphs as graphs
from tests.support.worker.on_gpu import serving

from zoofleet import Detect
from zoofleet._values.weights import checked_spec
from zoofleet.v1 import models_pb2
from zoofleet.worker.runtime.cache.weights_cache import FILE, WeightsCache, name_of
from zoofleet.worker.runtime.onnx import adding
from zoofleet.worker.runtime.weights.conversion import UPLOAD

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("gpu")]


async def test_it_runs_on_the_cpu_outside_of_the_budget_and_says_so(tmp_path):
    recipe = {"onnx": {"outputs": "yolo"}, "preprocessing": {"resize_mode": "letterbox"}, "categories": graphs.COLORS}
    model, config = checked_spec(models_pb2.WeightsSpec(model="onnx_detector@boxes", **recipe))
    (tmp_path / UPLOAD).write_bytes(graphs.yolo())
    async with serving(weights_cache=str(tmp_path), onnx_gpu_bytes=1, memory_budget_bytes=1 << 30) as served:
        settings = served.worker._config
        added = await adding.add(tmp_path, model, config, (), settings)
        assert "onnxruntime-gpu" in added.notes[0]
        pinned = name_of(model.builder, tmp_path / FILE)
        WeightsCache(settings).put(pinned, tmp_path / FILE, ())
        served.models.fetch = None  # there is no scheduler

        found = await served.outcome(Detect(str(pinned)), graphs.picture((64, 64), red=(8, 16, 40, 32)))
        assert found.boxes.tolist() == [[8, 16, 40, 32]]
        (resident,) = served.models.residents
        assert resident.memory_bytes == 0
        assert resident.plans[0].plan.name == "ONNX Runtime CPU fallback" and "CUDA" in resident.plans[0].message
        await served.models.unload(pinned)
        assert not served.models._tier.names
