"""Reduces a YOLO model's output on a CPU to the few anchors that can become detections. It imports no torch.

The others make up megabytes, which the worker would only copy and discard.

Shapes: N images, C classes, A anchors, E further values of an anchor.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

__all__ = ["candidates", "stack_into", "stacked_shape"]


def candidates(columns: np.ndarray, classes: int, min_score: float) -> np.ndarray:
    """Return the anchors of an output (N, 4 + C + E, A) that reach `min_score` in any image, or have NaN."""
    if columns.ndim != 3 or columns.shape[1] < 4 + classes or not columns.size:
        return columns
    floats = columns.astype(np.float32, copy=False)
    is_kept = ~(floats[:, 4 : 4 + classes].max(axis=(0, 1)) < min_score)
    for others in (floats[:, :4], floats[:, 4 + classes :]):
        is_kept |= np.isnan(others).any(axis=(0, 1))
    return floats[:, :, is_kept]


def stacked_shape(parts: Sequence[np.ndarray]) -> tuple[int, ...]:
    """Return the shape of one output of several runs, joined along the first axis."""
    if len(parts) == 1:
        return parts[0].shape
    return sum(map(len, parts)), *parts[0].shape[1:-1], max(part.shape[-1] for part in parts)


def stack_into(parts: Sequence[np.ndarray], joined: np.ndarray) -> None:
    """Write the parts to an array of their `stacked_shape`. Runs with fewer anchors are padded with zeros."""
    if len(parts) == 1:
        joined[...] = parts[0]
        return
    start = 0
    for part in parts:
        rows = joined[start : start + len(part)]
        rows[..., : part.shape[-1]] = part
        rows[..., part.shape[-1] :] = 0
        start += len(part)
