"""A zoo detector on a GPU takes photos at their full size, within the limits of device and pinned memory."""

import asyncio
import io
import threading

import pytest
import torch
from PIL import Image
from tests.support.models import seeded
from tests.support.waiting import until
from tests.support.worker.on_gpu import serving

from zoofleet import Precision, models
from zoofleet._catalog import ModelName
from zoofleet.worker import WorkerConfig
from zoofleet.worker.engine import pipeline
from zoofleet.worker.engine.items import EncodedItem
from zoofleet.worker.engine.work import AwaitedWork, Spec
from zoofleet.worker.runtime.cache.loading import runner_of
from zoofleet.worker.runtime.runners.plan import EXACT

pytestmark = pytest.mark.slow

PHOTO = Image.fromarray(seeded.image(60, 90, 0)).resize((1800, 1200))
"""6.5 MB as bytes, which take 8 MiB when they are pinned, and 26 MB in float32."""


@torch.inference_mode()
def test_a_batch_is_resized_image_by_image_with_the_results_of_predict(gpu):
    torch.manual_seed(0)
    builder, device = "fasterrcnn_mobilenet_v3_large_fpn", torch.device("cuda:0")
    few = {"rpn_pre_nms_top_n_test": 4, "rpn_post_nms_top_n_test": 2, "rpn_score_thresh": 0.0, "box_score_thresh": 0.0}
    module = models.get_model(builder, weights_backbone=None, num_classes=2, min_size=64, max_size=96, **few).eval()
    runner = runner_of(ModelName.parse(f"{builder}@random"), module, device, WorkerConfig(device="cuda:0"))
    item = runner.prepare([PHOTO], runner.default_options(score_threshold=1e-6))
    peaks = []
    for count in (1, 4):
        gpu.reset()
        found = runner.outputs([item] * count, EXACT)
        peaks.append(gpu.peak[0])
    assert peaks[1] - peaks[0] < 4 * item.nbytes
    expected = module.predict([runner._to_device(item)] * 4, limits=[item.limits] * 4)
    assert len(expected[0]["boxes"])
    assert all(one[name].equal(other[name]) for one, other in zip(found, expected, strict=True) for name in other)


@pytest.mark.parametrize(("kind", "bulk", "expected"), [("JPEG", True, 3), ("PNG", True, 3), ("JPEG", False, 4)])
async def test_decoding_pins_no_more_than_the_limit(gpu, monkeypatch, kind, bulk, expected):
    monkeypatch.setattr(pipeline, "warm_up", lambda runner: None)
    PHOTO.save(file := io.BytesIO(), kind)
    name, block = ModelName.parse("ssdlite320_mobilenet_v3_large@random"), 8 << 20
    nothing = {"boxes": torch.empty(0, 4), "scores": torch.empty(0), "labels": torch.empty(0, dtype=torch.int64)}
    async with serving(decode_threads=8, max_prepared_bytes=4 * block) as served:
        runner, stages = (await served.models.load(name)).runner, served.worker._pipeline
        runner.outputs = lambda batch, plan: [nothing] * len(batch)
        held, released = threading.Event(), threading.Event()
        served.batcher.between_batches(name, lambda: (held.set(), released.wait(120)))
        await until(held.is_set)
        spec = Spec(name, runner.default_options(), Precision.EXACT, bulk=bulk)
        works = [AwaitedWork(spec, lambda outcome, _: outcome) for _ in range(10)]
        assert stages.post([(work, EncodedItem([file.getvalue()])) for work in works])
        await until(lambda: served.batcher._queue._count >= expected and not any(stages.decoders._running.values()))
        pinned = gpu.pinned_owned[block]
        released.set()
        outcomes = await asyncio.gather(*(work.answered for work in works))
    assert pinned == expected
    assert [(outcome.image_size, len(outcome)) for outcome in outcomes] == [((1200, 1800), 0)] * 10
