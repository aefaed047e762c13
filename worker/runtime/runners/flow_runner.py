"""The runner of optical flow.

Shapes: N pairs in a batch, H x W pixels of a flow, h x w pixels of the model's input or output.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from zoofleet._media.flows import working_size
from zoofleet._media.image.reduction import original_size
from zoofleet._values.results import Flow, Outcome
from zoofleet.errors import InvalidArgumentError, ItemTooLargeError
from zoofleet.models.optical_flow import RAFT
from zoofleet.worker.runtime.runners.plan import EXACT, Plan
from zoofleet.worker.runtime.runners.runner import FrameWindow, Prepared, Raw, Runner
from zoofleet.worker.video.sources.frame_cache import FrameState, state_of

_FLOW_STEP: Final = 8
"""RAFT's input sides must be multiples of this, as its features have 1/8 the size (Teed and Deng 2020, section 3.1)."""

_FLOW_MIN_SIDE: Final = 128
"""RAFT's minimum input side in pixels. Its correlation pyramid halves the features three times, down to 2 x 2."""

_FLOW_BATCH_PIXELS: Final = 500_000
"""Maximum pixels in a batch, counting one image per pair. More add no speed, as memory bandwidth is the limit."""


@dataclass(frozen=True, slots=True)
class _FlowOptions:
    num_flow_updates: int
    flow_size: int | None = None


class FlowRunner(Runner[_FlowOptions]):
    """Estimates the flow of image pairs. Inputs are padded to a size that RAFT accepts, and flows are cropped back."""

    options = _FlowOptions
    memory_format = torch.contiguous_format
    pixel_bytes = 512
    module: RAFT

    @classmethod
    def window(cls, options: _FlowOptions) -> FrameWindow:
        """Pair each frame with the one before it."""
        return FrameWindow(2, overlap=1)

    def prepare(self, images: Iterable[Image.Image], options: _FlowOptions) -> Prepared:
        """Shrink and pad a pair of images of equal size."""
        first, second = images
        if first.size != second.size:
            raise InvalidArgumentError(
                f"a pair of {first.width} x {first.height} and {second.width} x {second.height} pixels; both images "
                "must have the same size"
            )
        size = working_size(*original_size(first), options.flow_size or 0)
        self._check_size(*size)
        if options.flow_size and size != (first.height, first.width):
            pair = self._shrunk(first, size), self._shrunk(second, size)
        else:
            pair, size = (self._picture(first), self._picture(second)), (first.height, first.width)
        states = tuple(state for image in (first, second) if (state := state_of(image)) is not None)
        return self._of(pair, size, options, self._table, states)

    def _shrunk(self, image: Image.Image, size: tuple[int, int]) -> Tensor:
        """Shrink an image to `size` (H, W), and preprocess it with `_picture`."""

        def made() -> Tensor:
            shrunk = image.resize(size[::-1], Image.Resampling.BILINEAR)
            shrunk.info = {}  # otherwise it would share the full frame's cached inputs
            return self._picture(shrunk)

        state = state_of(image)
        return made() if state is None else state.input((self._preset_key, size), made)

    def _preprocess(self, image: Image.Image) -> Tensor:
        return self._padded(self._preset.pixels(image))

    def _taken(self, inputs: Sequence[Tensor], options: _FlowOptions) -> Prepared:
        size = inputs[0].shape[1], inputs[0].shape[2]
        self._check_size(*size)
        one, two = map(self._padded, inputs)
        return self._of((one, two), size, options, None)

    def _check_size(self, height: int, width: int) -> None:
        """Raise ItemTooLargeError if an image of this size exceeds the worker's pixel limit for optical flow."""
        if height * width > self._config.max_flow_pixels:
            raise ItemTooLargeError(
                f"the images have {width} x {height} pixels, which exceeds the limit of {self._config.max_flow_pixels} "
                "pixels for optical flow (worker setting --max-flow-pixels or ZOOFLEET_MAX_FLOW_PIXELS); shrink them "
                "with --flow-size, or flow_size in Python"
            )

    def _of(
        self,
        pair: tuple[Tensor, Tensor],
        size: tuple[int, int],
        options: _FlowOptions,
        table: Tensor | None,
        states: tuple[FrameState, ...] = (),
    ) -> Prepared:
        """Build the `Prepared` item for a padded pair. `size` is its (H, W) before padding."""
        key = (*pair[0].shape, options.flow_size or 0, options.num_flow_updates)
        most = min(self._batch_size, max(_FLOW_BATCH_PIXELS // (size[0] * size[1]), 1))
        return Prepared(pair, size, key, most, table=table, states=states)

    def _cpu_bytes(self, prepared: Prepared) -> int:
        _, height, width, *_ = prepared.key
        cells = height * width // _FLOW_STEP**2
        # The correlation pyramid has a float32 for each pair of cells, and a third more for its smaller levels.
        return super()._cpu_bytes(prepared) + 4 * cells**2 * 4 // 3

    def _padded(self, image: Tensor) -> Tensor:
        """Pad an image (3, H, W) to a size that RAFT accepts, (3, h, w), by repeating its last row and column."""
        height, width = (max(-(-side // _FLOW_STEP) * _FLOW_STEP, _FLOW_MIN_SIDE) for side in image.shape[1:])
        pixels = image.numpy().transpose(1, 2, 0)  # (H, W, 3)
        rows, columns, _ = pixels.shape
        if (rows, columns) == (height, width):
            return self._transfer.pinned(image)
        padded = np.empty((height, width, 3), pixels.dtype)
        padded[:rows, :columns] = pixels
        padded[:rows, columns:] = pixels[:, -1:]
        padded[rows:] = padded[rows - 1]
        return self._transfer.pinned(torch.from_numpy(padded.transpose(2, 0, 1)))

    def outputs(self, batch: Sequence[Prepared], plan: Plan) -> Tensor:
        """Return the padded flows."""
        num_flow_updates = batch[0].key[-1]
        pair = self.collate(batch, 0), self.collate(batch, 1)
        # Only EXACT can reuse a frame's cached features, because compiled encoders take whole pairs.
        features = self._features(batch, pair) if plan is EXACT and all(item.states for item in batch) else None
        flows: Tensor = self.form(plan).predict(*pair, num_flow_updates, features)
        return flows  # (N, 2, h, w)

    def _features(self, batch: Sequence[Prepared], pair: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor]:
        """Return the features of both images of each pair, and cache the second image's for the video's next pair."""
        name = f"{self.name} {batch[0].key[-2]}"  # tasks of one model may differ in flow_size
        states = [item.states[place] for place in range(2) for item in batch]
        images = torch.cat(pair)  # (2 * N, 3, h, w)
        # Read the cache only once, because the next batch may run concurrently and delete the entries that it has used.
        known = {state: kept for state in states if (kept := state.features.get(name)) is not None}
        missing = {state: place for place, state in enumerate(states) if state not in known}
        if missing:
            encoded = self.module.feature_encoder(images[list(missing.values())])
            for state, features in zip(missing, encoded, strict=True):
                known[state] = state.features[name] = features.clone()  # a view would keep the whole batch alive
        features = torch.stack([known[state] for state in states])
        for state in states[: len(batch)]:
            state.features.pop(name, None)
        return features[: len(batch)], features[len(batch) :]

    def forward(self, batch: Sequence[Prepared], plan: Plan) -> list[Raw]:
        """Return the padded flow of each pair."""
        flows = self.outputs(batch, plan)
        return [{"flow": flow} for flow in flows]

    def finish(self, prepared: Prepared, raw: Raw, options: _FlowOptions) -> Outcome:
        """Crop the padding off a flow."""
        height, width = prepared.image_size
        return Flow(raw["flow"].numpy()[:, :height, :width])
