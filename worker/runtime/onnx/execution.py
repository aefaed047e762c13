"""Runs the batches of an ONNX model in its process. `runners.py` decodes the outputs."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
from PIL import Image
from torch import Tensor, nn

from zoofleet._catalog import ModelName
from zoofleet._media.image.reduction import original_size
from zoofleet._values.tasks import Precision
from zoofleet.errors import InvalidArgumentError, ItemTooLargeError, ResourceExhaustedError
from zoofleet.models.ops._bytes import look_up
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.runtime.images.pictures import drawn_pictures
from zoofleet.worker.runtime.onnx.inputs import OnnxInput, Placement
from zoofleet.worker.runtime.onnx.process import ModelProcess
from zoofleet.worker.runtime.runners.plan import EXACT, Plan, PlanState, PlanStatus
from zoofleet.worker.runtime.runners.runner import MAX_INPUT_PIXELS, Prepared, Runner

__all__ = ["TRIAL_SIZE", "run_batch", "start_runner"]

_log: Final = logging.getLogger(__name__)

TRIAL_SIZE: Final = (640, 480)
"""The width and height of the drawn picture that every model runs on when it is added and loaded."""


def run_batch(
    process: ModelProcess,
    images: Sequence[Tensor],
    table: Tensor | None,
    outputs: Sequence[str],
    *,
    bgr: bool,
    batch_size: int,
) -> list[Tensor]:
    """Run images of one size, and return the named outputs.

    Args:
        process: the model.
        images: uint8 (3, h, w) in R, G, B order, or without `table` float32 as the model takes them.
        table: the value of each byte of each channel, float32 (3, 256).
        outputs: names of the graph's outputs.
        bgr: whether the model takes B, G, R.
        batch_size: the batch is padded to this size with its last image.
    """
    padded = [*images, *[images[-1]] * (batch_size - len(images))]

    def fill(batch: Tensor) -> None:
        if table is None:
            torch.stack(padded, out=batch)
        elif bgr:
            look_up([image.flip(0) for image in padded], table.flip(0), torch.contiguous_format, batch)
        else:
            look_up(padded, table, torch.contiguous_format, batch)

    return process.run((len(padded), *images[0].shape), fill, outputs)


class _OnnxRunner(Runner[Any]):
    """What all kinds have in common. Their tensors stay on the host, also on a GPU worker."""

    waits_for_device = True
    can_offload = False
    _preset: OnnxInput

    def __init__(self, name: ModelName, process: ModelProcess, config: WorkerConfig) -> None:
        custom = name.custom
        assert custom and custom.onnx and custom.graph  # noqa: S101, PT018 - it was read from a stored file
        super().__init__(name, nn.Identity(), OnnxInput(custom.preprocessing), torch.device("cpu"), config)
        self._process = process
        self._recipe = custom.onnx
        self._fixed_batch = custom.graph.batch_size
        self._batch_size = self._fixed_batch or self._batch_size
        self._outputs = (*custom.onnx.output_names, *filter(None, [custom.onnx.embedding_name]))
        engine = f"ONNX Runtime {'CUDA' if process.is_on_gpu else 'CPU'}{' fallback' if process.fallback else ''}"
        for precision in (Precision.FAST, Precision.EXACT):  # so the planner searches for no other plan
            status = PlanStatus(PlanState.READY, Plan(engine, precision), (), message=process.fallback)
            self.plans_for(precision)[()] = status

    @property
    def min_side(self) -> int:
        return self._preset.min_side

    @property
    def process_bytes(self) -> int:
        return self._process.device_bytes

    def close(self) -> None:
        self._process.close()

    def plan(self, precision: Precision, prepared: Prepared) -> Plan:
        return EXACT

    def prepare(self, images: Iterable[Image.Image], options: Any) -> Prepared:
        (image,) = images
        prepared = self._of(self._picture(image), options, self._table)
        size, original = (image.height, image.width), original_size(image)
        return replace(prepared, image_size=original, reduced_size=None if size == original else size)

    def _taken(self, inputs: Sequence[Tensor], options: Any) -> Prepared:
        (picture,) = inputs
        if picture[0].numel() > max(MAX_INPUT_PIXELS, self.min_side**2):
            raise ItemTooLargeError(
                f"the input has {picture.shape[2]} x {picture.shape[1]} pixels, which exceeds the fixed limit of "
                f"{MAX_INPUT_PIXELS} pixels"
            )
        return self._of(picture, options, None)

    def _of(self, picture: Tensor, options: Any, table: Tensor | None) -> Prepared:
        size = picture.shape[1], picture.shape[2]
        return Prepared((picture,), size, size, self._batch_size, table=table)

    def _placement(self, prepared: Prepared) -> Placement:
        size = prepared.image_size
        if prepared.table is None:  # the client has preprocessed it
            return Placement(size, size, size)
        return replace(self._preset.placement(*prepared.reduced_size or size), image_size=size)

    def outputs(self, batch: Sequence[Prepared], plan: Plan) -> Any:
        """Return the tensors of `output_names`, then any embedding, each (N, ...)."""
        images, bgr = [item.inputs[0] for item in batch], self._preset.preprocessing.bgr
        count = max(len(batch), self._fixed_batch)
        try:
            outputs = run_batch(self._process, images, batch[0].table, self._outputs, bgr=bgr, batch_size=count)
        except ResourceExhaustedError:
            self._batch_size = max(min(self._batch_size, len(batch) // 2), 1) if len(batch) > 1 else self._batch_size
            raise
        for name, output in zip(self._outputs, outputs, strict=True):
            if output.shape[:1] != (count,):
                raise InvalidArgumentError(f"{self.name} gives {name!r} as {tuple(output.shape)} for {count} images")
            if output.numel() and output.max().isnan():
                raise InvalidArgumentError(f"{self.name} gives NaN in {name!r} for this image")
        return [output[: len(batch)] for output in outputs]


def start_runner(
    kind: type[_OnnxRunner], name: ModelName, path: Path, device: torch.device, config: WorkerConfig
) -> Runner[Any]:
    """Start the process of a stored model whose config has been looked up, and run it once to measure its memory.

    Raises:
        InvalidWeightsError: ONNX Runtime cannot load it.
        ZoofleetError: that run fails, or exceeds a limit.
    """
    process = ModelProcess(str(name), path, device, config)
    try:
        runner = kind(name, process, config)
        runner.outputs([runner.prepare([next(drawn_pictures(1, TRIAL_SIZE))], runner.default_options())], EXACT)
    except BaseException:
        process.close()
        raise
    if process.fallback:
        _log.warning("%s runs on the CPU: %s", name, process.fallback)
    return runner
