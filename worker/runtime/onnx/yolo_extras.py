"""Decodes the masks and poses of YOLO models.

Shapes: K detections, E trailing columns of a detection's row, P keypoints, h x w cells of a mask prototype.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import torch
from torch import Tensor

from zoofleet._media import rle
from zoofleet._values.results import Detections

__all__ = ["with_extras"]

_PIXELS_PER_CELL: Final = 4
_EPSILON: Final = 1e-6
"""Keeps the logit of a certain keypoint finite."""


def with_extras(
    found: Detections,
    extras: Tensor,
    prototypes: Tensor | None,
    keypoint_names: Sequence[str],
    input_size: tuple[int, int],
    content: Sequence[float],
) -> Detections:
    """Return detections with their masks or keypoints. Objects whose mask is empty are dropped, as in Ultralytics.

    Args:
        found: K detections, with clipped boxes in pixels of the original image.
        extras: (K, E), on the CPU: mask coefficients, or x, y and optionally a confidence for each keypoint.
        prototypes: (E, h, w), on the CPU, covering the whole input. None for a model without masks.
        keypoint_names: P names. Empty for a model without keypoints.
        input_size: the height and width of the model's input.
        content: x0, y0, x1, y1 of the original image, in pixels of the input.
    """
    if keypoint_names:
        return _with_keypoints(found, extras.float(), tuple(keypoint_names), content)
    if prototypes is None:
        return found
    rows, columns = (cells / pixels for cells, pixels in zip(prototypes.shape[1:], input_size, strict=True))
    cells = content[0] * columns, content[1] * rows, content[2] * columns, content[3] * rows
    prototypes = prototypes.float()
    masks = [
        _mask(torch.tensordot(coefficients, prototypes, 1), box, cells, found.image_size)
        for coefficients, box in zip(extras.float(), found.boxes.tolist(), strict=True)
    ]
    return replace(found, rles=tuple(masks))[[index for index, mask in enumerate(masks) if mask]]


def _with_keypoints(found: Detections, extras: Tensor, names: tuple[str, ...], content: Sequence[float]) -> Detections:
    points = extras.reshape(len(extras), len(names), extras.shape[1] // len(names))  # (K, P, 2 or 3)
    start, end = torch.tensor(content, dtype=torch.float32).view(2, 2)
    size = torch.tensor(found.image_size[::-1], dtype=torch.float32)
    positions = ((points[..., :2] - start) * (size / (end - start))).clamp(min=0).minimum(size)
    confidence = points[..., 2] if points.shape[2] == 3 else torch.ones(points.shape[:2])
    return replace(
        found,
        keypoints=torch.cat([positions, confidence[..., None]], dim=2).numpy(),
        keypoint_scores=confidence.logit(_EPSILON).numpy(),
        keypoint_names=names,
    )


def _mask(logits: Tensor, box: Sequence[float], cells: Sequence[float], size: tuple[int, int]) -> bytes:
    """Encode where logits (h, w) are positive within a box. Empty if nowhere. Only the box's pixels are computed."""
    height, width = size
    x0, y0, x1, y1 = map(math.ceil, box)
    if x0 >= x1 or y0 >= y1:
        return b""
    # The padding is cut off first, at the coarsest resolution at which it ends between two cells.
    factor = next((each for each in (1, 2) if all((edge * each).is_integer() for edge in cells)), _PIXELS_PER_CELL)
    strip = _stretched(logits, cells[1::2], factor, range(y0, y1), height)  # (y1 - y0, w)
    columns = _stretched(strip.T.contiguous(), cells[::2], factor, range(x0, x1), width).numpy() > 0
    return rle.encode_window(columns.T, x0, y0, height, width) if columns.any() else b""


def _stretched(values: Tensor, edges: Sequence[float], factor: int, wanted: range, length: int) -> Tensor:
    """Enlarge the rows between two edges by `factor`, stretch them to `length` rows, and return the wanted ones."""
    content = _sampled(values, range(max(round((edges[1] - edges[0]) * factor), 1)), edges[0], 1 / factor)
    return _sampled(content, wanted, 0, len(content) / length)


def _sampled(values: Tensor, pixels: range, origin: float, step: float) -> Tensor:
    """Interpolate rows at the centers of pixels that are `step` rows high. Pixel 0 begins at row `origin`."""
    positions = (origin + (torch.arange(pixels.start, pixels.stop) + 0.5) * step - 0.5).clamp(0, len(values) - 1)
    below = positions.long()
    above = (below + 1).clamp(max=len(values) - 1)
    return values.index_select(0, below).lerp_(values.index_select(0, above), (positions - below)[:, None])
