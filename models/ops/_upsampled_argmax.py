"""The operator `zoofleet::upsampled_argmax`, which turns low-resolution segmentation logits into a label map.

Shape notation: C = categories, h and w = height and width of the logits, H and W = height and width in pixels of the
image.
"""

from __future__ import annotations

import ctypes
from functools import lru_cache
from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.ops import _cuda, _library

__all__ = ["upsampled_argmax"]

torch.library.define("zoofleet::upsampled_argmax", "(Tensor logits, int height, int width) -> Tensor")

_MOST_CATEGORIES: Final = 256
"""The maximum number of categories, because labels are stored as uint8."""


def upsampled_argmax(logits: Tensor, size: tuple[int, int]) -> Tensor:
    """Upsample logits bilinearly to an image's size, and return the highest-scoring category of each pixel.

    The result equals `torch.lerp` between rows, `interpolate` between columns and then `argmax`. The upsampled logits
    are never allocated: for a 50-megapixel photo, they would take 4 GB.

    Args:
        logits: (C, h, w), floating, converted to float32. C is at most 256, and no dimension is empty. They are copied
            unless they are contiguous or channels-last.
        size: H and W of the image.

    Returns:
        (H, W), uint8, on the device of the logits. Ties go to the first category, and NaN counts as the highest.

    Raises:
        InvalidArgumentError: the shape, dtype or size is invalid.
    """
    labels: Tensor = torch.ops.zoofleet.upsampled_argmax(logits, *size)
    return labels


def _check(logits: Tensor, height: int, width: int) -> None:
    if logits.ndim != 3 or 0 in logits.shape or not logits.is_floating_point():
        raise InvalidArgumentError(
            f"logits are {tuple(logits.shape)} {logits.dtype}, not (C, h, w) of a floating dtype with no empty "
            "dimension"
        )
    if logits.shape[0] > _MOST_CATEGORIES:
        raise InvalidArgumentError(f"logits of {logits.shape[0]} categories; accepted: at most {_MOST_CATEGORIES}")
    if min(height, width) < 0:
        raise InvalidArgumentError(f"size is ({height}, {width}), not two numbers of at least 0")


_Floats = npt.NDArray[np.float32]


@lru_cache(maxsize=64)
def _rows(full: int, out: int) -> tuple[npt.NDArray[np.int32], _Floats]:
    """Return the tables for linearly resizing `full` rows to `out` rows, computed in float32.

    For each output row, they hold the index of the input row above it, and the weight of the input row below it.
    """
    half = np.float32(0.5)
    source = ((np.arange(out, dtype=np.float32) + half) * np.float32(full / max(out, 1)) - half).clip(min=0)
    above = source.astype(np.int32).clip(max=full - 1)
    return above, source - above.astype(np.float32)


@lru_cache(maxsize=64)
def _columns(full: int, out: int) -> tuple[npt.NDArray[np.int32], _Floats, _Floats]:
    """Return the tables for linearly resizing `full` columns to `out` columns, exactly as `F.interpolate` does.

    For each output column, they hold the index of the input column to its left, and the weights of that column and the
    next.

    `interpolate` computes each position with one fused multiply-add in float32. Computing in float64 and rounding once
    reproduces that, because the product of two float32 values is exact in float64.
    """
    scale = np.float32(full) / np.float32(max(out, 1))
    center = np.arange(out, dtype=np.float32) + np.float32(0.5)
    source = (center.astype(np.float64) * np.float64(scale) - 0.5).astype(np.float32).clip(min=0)
    left = source.astype(np.int32).clip(max=full - 1)
    right_weight = (source - left.astype(np.float32)).clip(0, 1)
    return left, np.float32(1) - right_weight, right_weight


@torch.library.impl("zoofleet::upsampled_argmax", ("cpu", "cuda"))
def _upsampled_argmax(logits: Tensor, height: int, width: int) -> Tensor:
    _check(logits, height, width)
    if _cuda.lacks_kernels(logits):
        labels: Tensor = _cuda.on_host(torch.ops.zoofleet.upsampled_argmax, logits, height, width)
        return labels
    logits = logits.float()
    interleaved = logits.permute(1, 2, 0).is_contiguous()
    if not interleaved:
        logits = logits.contiguous()
    output = torch.empty(height, width, dtype=torch.uint8, device=logits.device)
    tables = (*_rows(logits.shape[1], height), *_columns(logits.shape[2], width))
    # Pack the interpolation tables into one tensor, so that a single copy moves them to the device. The float32 tables
    # are reinterpreted as int32, not converted.
    packed = torch.from_numpy(np.concatenate([table.view(np.int32) for table in tables]))
    arrays = torch.split(_cuda.upload(packed, logits.device), [len(table) for table in tables])
    taps = _library.ArgmaxTaps(*(array.data_ptr() for array in arrays))
    params = _library.ArgmaxParams(*logits.shape, height, width, interleaved)
    pointers = (ctypes.byref(params), ctypes.byref(taps), logits.data_ptr())
    if (kernels := _cuda.kernels(logits.device)) is not None:
        kernels.enqueue("zoofleet_upsampled_argmax_cuda", *pointers, output.data_ptr())
    else:
        kernel = _library.cpu.zoofleet_upsampled_argmax
        _library.check(kernel(*pointers, torch.get_num_threads(), output.data_ptr()))
    return output


def _upsampled_argmax_fake(logits: Tensor, height: int, width: int) -> Tensor:
    _check(logits, height, width)
    return logits.new_empty(height, width, dtype=torch.uint8)


torch.library.register_fake("zoofleet::upsampled_argmax", _upsampled_argmax_fake)
