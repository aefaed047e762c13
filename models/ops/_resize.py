"""The operator `zoofleet::resize_normalize`, which turns a uint8 image into a model input in one call.

Shape notation: H and W = height and width in pixels of the image.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Literal

import numpy as np
import numpy.typing as npt
import torch
from PIL import Image
from torch import Tensor

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.ops import _cuda, _library

__all__ = ["resize_normalize"]

torch.library.define(
    "zoofleet::resize_normalize",
    "(Tensor image, int[] origin, int[] full_size, int[] size, int[] crop, bool bicubic, Tensor table) -> Tensor",
)

_DTYPES: Final = (torch.float32, torch.bfloat16, torch.float16)


def resize_normalize(
    image: Image.Image | Tensor,
    size: tuple[int, int],
    crop: tuple[int, int, int, int],
    mean: Sequence[float],
    std: Sequence[float],
    interpolation: Literal["bilinear", "bicubic"] = "bilinear",
    dtype: torch.dtype = torch.float32,
) -> Tensor:
    """Resize an image bit-exactly like Pillow, then crop it, scale it to [0, 1] and normalize it.

    The width is resized first. Pillow does the same, except that Pillow 13 and later start with the height if it loses
    more than twice as many pixels as the width.

    Args:
        image: RGB Pillow image, or uint8 (H, W, 3); not empty.
        size: (height, width) to resize to, at least 1. Downscaling is antialiased.
        crop: (top, left, height, width) in pixels of the resized image. Areas outside the image are black.
        mean: mean of each of R, G and B, for values in [0, 1].
        std: standard deviation of each of R, G and B.
        interpolation: the filter, `bilinear` or `bicubic`.
        dtype: float32, or bfloat16 or float16, to which the float32 result is rounded.

    Returns:
        (3, height, width) of the crop, on the image's device.

    Raises:
        InvalidArgumentError: an argument does not meet these requirements.
    """
    bicubic = interpolation == "bicubic"
    if interpolation not in ("bilinear", "bicubic"):
        raise InvalidArgumentError(f"interpolation is {interpolation!r}, not 'bilinear' or 'bicubic'")
    if dtype not in _DTYPES:
        raise InvalidArgumentError(f"dtype is {dtype}, not one of {', '.join(map(str, _DTYPES))}")
    table = _table(tuple(mean), tuple(std), dtype)
    full_size: tuple[int, ...]
    if isinstance(image, Tensor):
        full_size, origin = tuple(image.shape[:2]), (0, 0)
    else:
        if image.mode != "RGB":
            raise InvalidArgumentError(f"a Pillow image of mode {image.mode!r}, not 'RGB'")
        # Copying pixels out of Pillow is slower than resizing them, so copy only the region that the crop needs.
        full_size = (image.height, image.width)
        rows, columns = _plan(full_size, size, crop, bicubic)
        origin = (rows.begin, columns.begin)
        part = image.crop((columns.begin, rows.begin, columns.end, rows.end))
        # Convert the region to a (height, width, 3) tensor. "W" copies the array if it is read-only, because torch
        # needs a writable one.
        image = torch.from_numpy(np.require(part, np.uint8, "W"))
    done: Tensor = torch.ops.zoofleet.resize_normalize(image, origin, full_size, size, crop, bicubic, table)
    return done


@lru_cache(maxsize=64)
def _table(mean: tuple[float, ...], std: tuple[float, ...], dtype: torch.dtype) -> Tensor:
    """Return the lookup table (3, 256) of the normalized value for each channel and byte value."""
    if len(mean) != 3 or len(std) != 3:
        raise InvalidArgumentError(f"mean is {mean} and std {std}, not three numbers each")
    levels = torch.arange(256).float().div(255)
    return ((levels - torch.tensor(mean)[:, None]) / torch.tensor(std)[:, None]).to(dtype)


@dataclass(frozen=True, slots=True, eq=False)
class _Taps:
    """The resampling filter along one axis: the input pixels and weights for each output pixel.

    Attributes:
        firsts: the first input pixel that each output pixel reads.
        weights: for each output pixel, the weights of consecutive input pixels, in fixed point with 22 fractional bits.
        begin: the first input pixel that any output pixel reads.
        end: one past the last input pixel that any output pixel reads.
    """

    firsts: npt.NDArray[np.int32]
    weights: npt.NDArray[np.int32]
    begin: int
    end: int


@lru_cache(maxsize=64)
def _taps(full: int, out: int, start: int, count: int, bicubic: bool) -> _Taps:
    """Return Pillow's resampling weights for resizing one axis from `full` to `out` pixels.

    Only the output pixels [start, start + count) are included.
    """
    axis, kernel = _library.ResizeAxis(full, out, start, count, bicubic), _library.cpu.zoofleet_resize_axis_taps
    width = kernel(axis, None, None)
    firsts, weights = np.empty(count, np.int32), np.empty((count, width), np.int32)
    kernel(axis, firsts.ctypes.data, weights.ctypes.data)
    low = int(firsts.min(initial=full - width))
    return _Taps(firsts, weights, low, max(int(firsts.max(initial=0)), low) + width)


def _plan(full_size: Sequence[int], size: Sequence[int], crop: Sequence[int], bicubic: bool) -> tuple[_Taps, _Taps]:
    """Validate a resize from `full_size` to `size`, and return its vertical and horizontal filter weights.

    Weights are computed only for the output pixels inside `crop`, which is (top, left, height, width).
    """
    if len(size) != 2 or min(size) < 1 or max(size) >= 1 << 31:
        raise InvalidArgumentError(f"size is {tuple(size)}, not two numbers of at least 1")
    if len(crop) != 4 or min(crop[2:]) < 0:
        raise InvalidArgumentError(f"crop is {tuple(crop)}, not top, left, height and width, the latter at least 0")
    if len(full_size) != 2 or min(full_size) < 1:
        raise InvalidArgumentError(f"an image of {tuple(full_size)} pixels; height and width must be at least 1")
    return (
        _taps(full_size[0], size[0], crop[0], crop[2], bicubic),
        _taps(full_size[1], size[1], crop[1], crop[3], bicubic),
    )


def _check(image: Tensor, crop: Sequence[int], table: Tensor) -> None:
    if image.ndim != 3 or image.shape[2] != 3 or image.dtype != torch.uint8:
        raise InvalidArgumentError(f"image is {tuple(image.shape)} {image.dtype}, not (H, W, 3) of uint8")
    if table.shape != (3, 256) or table.dtype not in _DTYPES:
        raise InvalidArgumentError(f"table is {tuple(table.shape)} {table.dtype}, not (3, 256) of {_DTYPES}")


@torch.library.impl("zoofleet::resize_normalize", ("cpu", "cuda"))
def _resize_normalize(
    image: Tensor,
    origin: Sequence[int],
    full_size: Sequence[int],
    size: Sequence[int],
    crop: Sequence[int],
    bicubic: bool,
    table: Tensor,
) -> Tensor:
    _check(image, crop, table)
    rows, columns = _plan(full_size, size, crop, bicubic)
    for taps, first, length in zip((rows, columns), origin, image.shape, strict=False):
        if taps.begin < first or taps.end > first + length:
            raise InvalidArgumentError(
                f"an image that starts at {tuple(origin)} and is {tuple(image.shape[:2])} lacks pixels of the crop"
            )
    if _cuda.lacks_kernels(image):
        options = (origin, full_size, size, crop, bicubic)
        resized: Tensor = _cuda.on_host(torch.ops.zoofleet.resize_normalize, image, *options, table)
        return resized
    image, table = image.contiguous(), table.to(image.device).contiguous()
    output = torch.empty(3, *crop[2:], dtype=table.dtype, device=image.device)
    arrays = [
        torch.from_numpy(array).to(image.device)
        for taps, first in zip((rows, columns), origin, strict=True)
        for array in (taps.firsts - np.int32(first), taps.weights)
    ]
    taps_pointer = _library.ResizeTaps(*(array.data_ptr() for array in arrays))
    params = _library.ResizeParams(
        *image.shape[:2], *crop[2:], rows.weights.shape[1], columns.weights.shape[1], table.element_size()
    )
    pointers = (ctypes.byref(params), ctypes.byref(taps_pointer), image.data_ptr(), table.data_ptr())
    if (kernels := _cuda.kernels(image.device)) is not None:
        workspace = image.new_empty(image.shape[0], crop[3], 3)
        kernels.enqueue("zoofleet_resize_normalize_cuda", *pointers, workspace.data_ptr(), output.data_ptr())
    else:
        kernel = _library.cpu.zoofleet_resize_normalize
        _library.check(kernel(*pointers, torch.get_num_threads(), output.data_ptr()))
    return output


def _resize_normalize_fake(
    image: Tensor,
    origin: Sequence[int],
    full_size: Sequence[int],
    size: Sequence[int],
    crop: Sequence[int],
    bicubic: bool,
    table: Tensor,
) -> Tensor:
    _check(image, crop, table)
    return image.new_empty(3, *crop[2:], dtype=table.dtype)


torch.library.register_fake("zoofleet::resize_normalize", _resize_normalize_fake)
