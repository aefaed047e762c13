"""Quantizes a model to INT8 on a user's images, in a child process like that of `conversion`.

The child writes the weights file, and a plan cache that already holds the INT8 packages.
"""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from zoofleet import _catalog
from zoofleet._catalog import ModelName
from zoofleet._catalog.custom import MIN_CALIBRATION_IMAGES, CustomConfig, Quantization
from zoofleet._serving.server.allocator import reuse_large_blocks
from zoofleet.errors import InvalidArgumentError, InvalidWeightsError
from zoofleet.models._custom import fit
from zoofleet.models.ops import box_iou
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.plans.assembly import assemble
from zoofleet.worker.plans.cache import Entry, PlanCache
from zoofleet.worker.plans.calibrated import PLAN, RUNG, Exported, cache_key
from zoofleet.worker.plans.guard import end_with_parent
from zoofleet.worker.runtime import conversion
from zoofleet.worker.runtime.devices import use_threads
from zoofleet.worker.runtime.loading import make_runner, runner_of
from zoofleet.worker.runtime.plan import EXACT
from zoofleet.worker.runtime.runner import Prepared, Raw, Runner
from zoofleet.worker.runtime.task_runners import published
from zoofleet.worker.runtime.weights_cache import FILE, PLANS, name_of

__all__ = ["quantize"]

_TIMEOUT_SECONDS: Final = 3600
_MODEL_COPIES: Final = 10
"""Copies of the float32 weights that the exporter, the calibrator and the quantizer may hold together."""

_MAX_CALIBRATION: Final = 64
"""Maximum images that ranges are measured on. At least half of all images are held out."""

_CONFIDENT: Final = 0.5
_MATCH_SCORE: Final = 0.3
_MATCH_IOU: Final = 0.5
"""A confident detection agrees if the other model has one of the same class with this score and overlap."""

_CPU: Final = torch.device("cpu")


async def quantize(
    folder: Path, source: ModelName, tenant: str, images: Sequence[tuple[str, int]], config: WorkerConfig
) -> tuple[Quantization, list[str]]:
    """Write `folder / FILE` and `folder / PLANS`, using one CPU thread.

    Args:
        folder: a staging folder whose `conversion.UPLOAD` holds the encoded images, one after the other.
        source: the float model. Custom weights must be in the cache.
        tenant: the owner of the new weights.
        images: the name and the size in bytes of each image.
        config: the worker's settings.

    Returns:
        What was measured on the held-out images, and notes for the user.

    Raises:
        InvalidArgumentError: too few images can be decoded.
        InvalidWeightsError: the model cannot be quantized, or exceeds the limits.
        WeightsUnavailableError: the published weights cannot be fetched.
        UnavailableError: the process was terminated.
    """
    settings = {"weights_cache": config.weights_cache, "max_pixels": config.resolved_image_pixels()}
    request = {"source": str(source), "tenant": tenant, "images": images, "settings": settings}
    child = conversion.Child(__name__, f"quantizing {source}", "see the worker's log", _TIMEOUT_SECONDS)
    report = await child.run(folder, request, _MODEL_COPIES * 4 * source.info.num_params, threads=1)
    return Quantization(**report["quantization"]), report["notes"]


def _quantize(folder: Path, request: dict[str, Any]) -> dict[str, Any]:
    use_threads(1)
    settings = WorkerConfig(device="cpu", **request["settings"])
    source = make_runner(ModelName.parse(request["source"]), _CPU, settings)
    images = _Images(source, folder / conversion.UPLOAD, request["images"])
    order = np.random.default_rng(0).permutation(images.usable).tolist()  # folders are often sorted by class
    count = min(len(order) // 2, _MAX_CALIBRATION)
    calibration, held_out = order[:count], order[count:]
    runner, config = _as_custom(source, request["tenant"], settings)
    cache = PlanCache(str(folder / PLANS))
    with cache.staged() as staged:
        exported = Exported(runner, staged)
        ranges = exported.calibrate(map(images.prepared, calibration))
        if not all(np.isfinite(list(each.values())).all() for each in ranges.values()):
            raise InvalidWeightsError(f"{source.name} has NaN or infinite activations on these images")
        trial = exported.quantize(ranges)
        source.forms[PLAN] = assemble(runner.module, RUNG, trial.parts, staged)
        conversion.save(runner.module, dataclasses.replace(config, activation_ranges=ranges), folder)
        key = cache_key(name_of(source.name.builder, folder / FILE))
        cache.write(key, Entry((trial,), trial.name, "", time.time()), staged)
    measured = Quantization(str(source.name), count, len(held_out), *_compare(source, images, held_out))
    return {"quantization": dataclasses.asdict(measured), "notes": images.notes}


def _as_custom(source: Runner[Any], tenant: str, settings: WorkerConfig) -> tuple[Runner[Any], CustomConfig]:
    """Return a model as workers will build it from the stored file, and that file's config."""
    name = source.name
    if name.custom is not None:
        return source, dataclasses.replace(name.custom, tenant=tenant)
    keypoints = tuple(published(name).meta.get("keypoint_names", ()))
    config = CustomConfig(tenant, name.weights, _catalog.categories(name), keypoints)
    fitted = fit(name.builder, source.module.state_dict(), config)
    return runner_of(name, fitted.model, _CPU, settings), fitted.config


class _Images:
    """The uploaded images. Each is decoded when it is needed, so that only one is in memory.

    Attributes:
        usable: the indices of the images that the model accepts.
        notes: a line for each other image.

    Raises:
        InvalidArgumentError: too few are usable.
    """

    def __init__(self, runner: Runner[Any], path: Path, images: Sequence[tuple[str, int]]) -> None:
        self._runner = runner
        self._path = path
        self._offsets = np.cumsum([0, *(size for _, size in images)]).tolist()
        self.usable: list[int] = []
        self.notes: list[str] = []
        for index, (name, _) in enumerate(images):
            try:
                self.prepared(index)
            except InvalidArgumentError as error:
                self.notes.append(f"skipped {name!r:.200}: {error}")
            else:
                self.usable.append(index)
        if len(self.usable) < MIN_CALIBRATION_IMAGES:
            raise InvalidArgumentError(
                f"{len(self.usable)} of {len(images)} images are usable; accepted: at least {MIN_CALIBRATION_IMAGES}; "
                f"{self.notes[0]}"
            )

    def prepared(self, index: int) -> Prepared:
        start, end = self._offsets[index : index + 2]
        with self._path.open("rb") as file:
            file.seek(start)
            data = file.read(end - start)
        options = self._runner.default_options()
        return self._runner.prepare(self._runner.decode([data], options), options)


@torch.inference_mode()
def _compare(runner: Runner[Any], images: _Images, held_out: Sequence[int]) -> tuple[float, float, float | None]:
    """Return the median CPU milliseconds per image in float32 and in INT8, and the agreement."""
    seconds, counts = [], []
    for item in map(images.prepared, held_out):
        start = time.process_time()
        (expected,) = runner.forward([item], EXACT)
        middle = time.process_time()
        (actual,) = runner.forward([item], PLAN)
        seconds.append((middle - start, time.process_time() - middle))
        counts.append(_agreement(expected, actual, has_sigmoid=runner.name.has_sigmoid))
    float_ms, int8_ms = (np.median(seconds, axis=0) * 1e3).tolist()
    same, total = np.sum(counts, axis=0).tolist()
    return float_ms, int8_ms, same / total if total else None


def _agreement(one: Raw, other: Raw, *, has_sigmoid: bool = False) -> tuple[int, int]:
    """Return how many of an image's answers (its labels, pixels or confident detections) agree, and their number."""
    if "boxes" in one:
        matched = torch.cat([_matched(one, other), _matched(other, one)])
    elif "label_map" in one:
        matched = one["label_map"] == other["label_map"]
    elif has_sigmoid:
        matched = ((one["scores"] >= _CONFIDENT) == (other["scores"] >= _CONFIDENT)).all()
    else:
        matched = one["scores"].argmax() == other["scores"].argmax()
    return int(matched.sum()), matched.numel()


def _matched(one: Raw, other: Raw) -> torch.Tensor:
    """Return, for each confident detection of `one`, whether `other` has it too."""
    pairs = (box_iou(one["boxes"], other["boxes"]) >= _MATCH_IOU) & (one["labels"][:, None] == other["labels"])
    return (pairs & (other["scores"] >= _MATCH_SCORE)).any(dim=1)[one["scores"] >= _CONFIDENT]


if __name__ == "__main__":
    os.setpgid(0, 0)
    end_with_parent()
    reuse_large_blocks()  # as the worker does, since it affects the measured times
    conversion.child_main(_quantize)
