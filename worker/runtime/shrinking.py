"""A detector's own resizing, done from a large picture's bytes, which saves converting all its pixels to floats."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

__all__ = ["is_worth_shrinking", "shrink"]

_LEAST_PIXELS: Final = 500_000


def is_worth_shrinking(size: tuple[int, int], resized: tuple[int, int]) -> bool:
    """Return whether `shrink` is faster than the detector, given both sizes (H, W). It reads 4 pixels for each."""
    return size[0] * size[1] >= max(4 * resized[0] * resized[1], _LEAST_PIXELS)


def shrink(picture: Tensor, size: tuple[int, int]) -> Tensor:
    """Resize uint8 (3, H, W) to float32 (3, h, w) in [0, 1].

    It equals torch's bilinear `interpolate` of `picture / 255` without antialiasing, within float32 rounding.
    """
    pixels = picture.permute(1, 2, 0).numpy()
    rows, down = _taps(pixels.shape[0], size[0])
    columns, across = _taps(pixels.shape[1], size[1])
    places = (3 * columns[:, None] + np.arange(3)[:, None]).ravel()  # left and right, by channel, in a row's bytes
    top, bottom = (pixels[each].reshape(size[0], -1).take(places, axis=1) for each in rows)
    both = torch.from_numpy(top).float().lerp_(torch.from_numpy(bottom).float(), down[:, None])
    left, right = both.view(size[0], 2, 3, size[1]).permute(1, 2, 0, 3)
    return torch.lerp(left, right, across, out=torch.empty(3, *size)).div_(255)


@lru_cache(maxsize=16)
def _taps(length: int, resized: int) -> tuple[npt.NDArray[np.int64], Tensor]:
    """Return the two pixels (2, resized) that each new one lies between, and the weight of the second."""
    scale = float(np.float32(length) / np.float32(resized))
    centers = np.maximum(scale * (np.arange(resized) + 0.5) - 0.5, 0).astype(np.float32)
    first = np.minimum(centers.astype(np.int64), length - 1)
    return np.stack([first, np.minimum(first + 1, length - 1)]), torch.from_numpy(centers - first).float()
