"""A GPU worker gives the CPU worker's results, for the smallest builder of each family."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest
from tests.support.models import reference
from tests.support.worker.calls import small_clip
from tests.support.worker.on_gpu import picture, serving

from zoofleet import Classify, ClassifyClip, Detect, EstimateFlow, Segment, _catalog
from zoofleet.worker.runtime import loading

FAMILIES = [name for name in reference.smallest_of_each_file() if not name.startswith("quantized_")]
QUICK = ("shufflenet_v2_x0_5",)
FRAMES = {"mvit": 16, "s3d": 14}


def small_model(builder):
    """Weights that keep activations in range, small images and few boxes: the kernels are emulated."""
    arguments = reference.arguments_of(builder)
    if "rcnn" in builder:
        arguments |= {"rpn_pre_nms_top_n_test": 20, "rpn_post_nms_top_n_test": 4, "rpn_score_thresh": 0.0}
    if _catalog.builders()[builder].task == "detection":
        arguments |= {} if "rcnn" in builder else {"topk_candidates": 4}
        arguments |= {} if builder.startswith("ssd") else {"min_size": 64, "max_size": 96}
    return reference.filled(builder, **arguments)


def work(builder, media):
    model, images = f"{builder}@random", [picture(), picture(64, 40, seed=1)]
    match _catalog.builders()[builder].task:
        case "classification":
            return Classify(model, embed=True), images[:1]
        case "segmentation":
            return Segment(model), images
        case "detection":
            return Detect(model, score_threshold=1e-9, max_detections=3), images[: 1 if "vgg" in builder else 2]
        case "video":
            frames = FRAMES.get(builder.partition("_")[0], 2)
            return ClassifyClip(model, num_frames=frames, embed=True), [small_clip(media / "bigbuckbunny.mp4", 16)]
    return EstimateFlow(model, num_flow_updates=2), [(images[0], picture(seed=1))]


@pytest.mark.parametrize("builder", [pytest.param(x, marks=() if x in QUICK else pytest.mark.slow) for x in FAMILIES])
async def test_results_equal_the_cpu_workers(gpu, builder, media, monkeypatch):
    module = small_model(builder)
    monkeypatch.setattr(loading, "_build", lambda name, device: module)
    task, items = work(builder, media)
    results = []
    for device in ("cpu", "cuda:1"):
        async with serving(device) as served:
            served.models.warm_up = None  # it would double the time
            await served.client.load_model(task.model)
            if isinstance(task, Segment):
                served.models.residents[0].runner._preset.resize_size = 96
            results.append(await served.results(task, items))
    for on_cpu, on_gpu in zip(*results, strict=True):
        assert (on_cpu.error, on_gpu.error) == (None, None)
        if isinstance(task, Detect):
            assert len(on_cpu.outcome.boxes)
        for field in dataclasses.fields(on_cpu.outcome):
            expected, found = (getattr(result.outcome, field.name) for result in (on_cpu, on_gpu))
            if isinstance(expected, np.ndarray):
                tolerance = 1e-4 * np.abs(expected).max()
                np.testing.assert_allclose(found, expected, rtol=0, atol=tolerance, equal_nan=False, err_msg=field.name)
            else:
                assert found == expected, field.name
    assert gpu.operators.total() > 20
    assert list(gpu.contexts) == [1]
    assert not gpu.hazards
