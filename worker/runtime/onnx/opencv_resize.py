"""Bilinear resizing with the fixed-point arithmetic of OpenCV's `resize`, so that YOLO models get the same bytes.

torch and Pillow round differently, which changes a fifth of all values by one level.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

__all__ = ["resize_like_opencv"]

_ONE: Final = 2048
"""The sum of the two weights along an axis."""

_BAND_ROWS: Final = 24
"""Rows that are computed at once, so that the intermediate values stay in the CPU's cache."""

_Indices = npt.NDArray[np.intp]
_Weights = npt.NDArray[np.int32]


def resize_like_opencv(pixels: npt.NDArray[np.uint8], size: tuple[int, int]) -> npt.NDArray[np.uint8]:
    """Resize uint8 (H, W, 3) to (h, w, 3) without antialiasing."""
    if pixels.shape[:2] == size:
        return pixels.copy()
    rows, row_weights = _taps(pixels.shape[0], size[0])
    columns, column_weights = _taps(pixels.shape[1], size[1])
    values, value_weights = (3 * columns[:, :, None] + np.arange(3)).reshape(2, -1), column_weights.repeat(3, axis=1)
    result = np.empty((size[0], 3 * size[1]), np.uint8)
    for start in range(0, size[0], _BAND_ROWS):
        band = slice(start, start + _BAND_ROWS)
        needed, places = np.unique(rows[:, band], return_inverse=True)
        source = pixels[needed].reshape(len(needed), -1).astype(np.int32)
        pairs = source.take(values, axis=1, mode="wrap")  # (needed, 2, 3 w); this mode skips the bounds check
        pairs *= value_weights
        across = pairs[:, 0] + pairs[:, 1]
        across >>= 4
        pairs = across[places.reshape(2, -1)]  # (2, band, 3 w)
        pairs *= row_weights[:, band, None]
        pairs >>= 16
        total = pairs[0]
        total += pairs[1]
        total += 2
        total >>= 2
        result[band] = total
    return result.reshape(*size, 3)


def _taps(length: int, new_length: int) -> tuple[_Indices, _Weights]:
    """Return the two source pixels of each new pixel along an axis, and their weights: both (2, new_length)."""
    positions = ((np.arange(new_length) + 0.5) * (length / new_length) - 0.5).astype(np.float32)
    first = np.floor(positions)
    weights = np.rint(np.stack([1 - (positions - first), positions - first]) * _ONE).astype(np.int32)
    return np.stack([first, first + 1]).astype(np.intp).clip(0, length - 1), weights
