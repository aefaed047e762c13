"""The FAST plan of an ONNX model: a second process, with OpenVINO in bfloat16 on a CPU, or with TF32 on a GPU.

It serves only if it is faster than the first process, and within tolerance of it on the first images that asked for it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Final

import torch
from torch import Tensor

from zoofleet._values.results import Detections
from zoofleet._values.tasks import Precision
from zoofleet.errors import InternalError, InvalidArgumentError
from zoofleet.worker.plans.candidates import has_openvino
from zoofleet.worker.plans.deviation import (
    MIN_COSINE,
    MIN_DETECTIONS,
    MIN_PIXELS,
    cosine,
    same_detections,
    same_labels,
    same_signs,
)
from zoofleet.worker.runtime.images.pictures import drawn_pictures
from zoofleet.worker.runtime.onnx.execution import TRIAL_SIZE, _OnnxRunner
from zoofleet.worker.runtime.runners.plan import EXACT, Plan, PlanState
from zoofleet.worker.runtime.runners.runner import Prepared

__all__ = ["build", "candidate"]

_MIN_SECONDS: Final = 0.002
"""A model that is faster than this gains less than a second process costs."""

_CLEARLY_FASTER: Final = 0.95
_MIN_VALUE_COSINE: Final = 0.998
"""For embeddings and other outputs that users get as they are."""

_MIN_IMAGES: Final = 2
_MAX_IMAGES: Final = 8
_SECONDS: Final = 3.0
"""Images beyond the minimum are compared until this time has passed."""

_TF32_CAPABILITY: Final = (8, 0)


def candidate(runner: _OnnxRunner) -> Plan | None:
    """Return the plan to try for a model. None if this machine has none."""
    if runner.worker_device.type == "cpu":
        return Plan("OpenVINO bfloat16", Precision.FAST) if has_openvino() else None
    has_tf32 = runner.process.is_on_gpu and torch.cuda.get_device_capability(runner.worker_device) >= _TF32_CAPABILITY
    return Plan("ONNX Runtime CUDA TF32", Precision.FAST) if has_tf32 else None


@torch.inference_mode()
def build(runner: _OnnxRunner, plan: Plan, capacity: Callable[[], int]) -> None:
    """Start, validate and measure a plan, and let it serve if it is better. Otherwise its status says why not.

    Args:
        runner: the model.
        plan: what `candidate` returned.
        capacity: returns the bytes that the memory budget leaves.

    Raises:
        ZoofleetError: the plan cannot be started or run. The caller must end it with `serve_fast`.
    """
    exact, drawn = runner.process, _drawn(runner)
    runner.outputs([first := next(drawn)], EXACT)
    if exact.cpu_seconds < _MIN_SECONDS:
        runner.serve_fast(None, message=f"the model is too small to gain from {plan.name}")
        return
    fast = runner.start_process(is_fast=True)
    runner.serve_fast(fast, state=PlanState.BUILDING)
    samples = [item for item in list(runner.samples) if item.inputs[0].min() < item.inputs[0].max()]
    least, times, start = 1.0, [], time.monotonic()
    for item in islice(chain(samples, [first], drawn), _MAX_IMAGES):
        if len(times) >= _MIN_IMAGES and time.monotonic() - start > _SECONDS:
            break
        try:
            wanted = runner.outputs([item], EXACT)
        except InvalidArgumentError:  # the item's own run reports it
            continue
        try:
            similarity, problem = _compared(runner, plan, item, wanted, runner.outputs([item], plan))
        except FloatingPointError as error:
            similarity, problem = 0.0, str(error)
        if problem:
            runner.serve_fast(None, message=f"{plan.name} is outside the tolerance of EXACT: {problem}")
            return
        least = min(least, similarity)
        times.append((exact.cpu_seconds * 1e3, fast.cpu_seconds * 1e3))
    exact_ms, fast_ms = map(min, zip(*times, strict=True))
    if fast_ms > _CLEARLY_FASTER * exact_ms:
        runner.serve_fast(None, message=f"{plan.name} is no faster: {fast_ms:.1f} ms instead of {exact_ms:.1f} ms")
    elif (left := capacity()) < 0:  # the process already counts
        raise InternalError(f"{plan.name} needs {-left} more bytes than memory_budget_bytes leaves")
    else:
        runner.serve_fast(fast, plan=plan, milliseconds=fast_ms, exact_milliseconds=exact_ms, deviation=1 - least)


def _drawn(runner: _OnnxRunner) -> Iterator[Prepared]:
    return (runner.prepare([picture], runner.default_options()) for picture in drawn_pictures(1, TRIAL_SIZE))


def _compared(
    runner: _OnnxRunner, plan: Plan, item: Prepared, wanted: list[Tensor], given: list[Tensor]
) -> tuple[float, str]:
    """Return the least cosine of one image's outputs, and what is wrong with them, if anything."""
    task, has_sigmoid = runner.name.info.task, runner.name.has_sigmoid
    has_classes = task in ("classification", "segmentation") and len(runner.categories) > 1
    least = 1.0
    for index, (one, other) in enumerate(zip(wanted, given, strict=True)):
        origin, limit = torch.zeros(()), _MIN_VALUE_COSINE
        if task == "detection":  # sorted, since near ties change the order of a detector's rows
            one, other, origin, limit = one.sort(dim=1).values, other.sort(dim=1).values, one.mean(), MIN_COSINE
        elif has_classes and index == 0:
            origin, limit = origin if has_sigmoid else one.mean(dim=1, keepdim=True), MIN_COSINE
        least = min(least, similarity := cosine(one, other, origin))
        if similarity < limit:
            return least, f"cosine {similarity:.5f} (at least {limit})"
    agreement, enough = 1.0, MIN_PIXELS
    if task == "detection":
        agreement, enough = same_detections(_found(runner, item, EXACT), _found(runner, item, plan)), MIN_DETECTIONS
    elif has_classes:
        agreement = (same_signs if has_sigmoid else same_labels)(wanted[0], given[0])
    return least, f"agreement {agreement:.3f} (at least {enough})" if agreement < enough else ""


def _found(runner: _OnnxRunner, item: Prepared, plan: Plan) -> dict[str, Tensor]:
    found = runner.finish(item, runner.forward([item], plan)[0], runner.default_options())
    assert isinstance(found, Detections)  # noqa: S101 - it is a detector
    return {name: torch.tensor(getattr(found, name)) for name in ("boxes", "scores", "labels")}
