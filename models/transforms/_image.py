"""Resizing, cropping and normalization that match the preprocessing with which the published weights were evaluated.

A `Picture` is a Pillow image or a uint8 or floating-point tensor (..., C, H, W). Pillow images use Pillow's filters.
Tensors match them within 1/255, except at hard black or white edges with bicubic interpolation: Pillow clamps the
overshoot after each axis, whereas tensors are clamped once at the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import numpy as np
import torch
from PIL import Image
from torch import Tensor
from torch.nn import functional as F

from zoofleet._media.image.array_image import pixels_of
from zoofleet._media.image.reduction import original_size
from zoofleet.errors import InvalidArgumentError
from zoofleet.models.ops import resize_normalize
from zoofleet.models.ops._batches import FILTERS, Resizing
from zoofleet.models.ops._bytes import resize_bytes

Picture = Image.Image | Tensor
Interpolation = Literal["bilinear", "bicubic"]
Size = int | tuple[int, int]
"""An image size in pixels: (height, width), or one number for a resize's shorter side or a square crop's side."""

_PILLOW = {"bilinear": Image.Resampling.BILINEAR, "bicubic": Image.Resampling.BICUBIC}


def checked(image: Picture) -> Picture:
    """Convert a Pillow image to RGB, or validate a tensor and return it unchanged.

    Raises:
        InvalidArgumentError: `image` is neither a Pillow image nor a uint8 or floating-point tensor (..., 3, H, W).
    """
    if isinstance(image, Image.Image):
        return image if image.mode == "RGB" else image.convert("RGB")
    if not isinstance(image, Tensor):
        raise InvalidArgumentError(f"expected a PIL image or a tensor, got {type(image).__name__}")
    if image.ndim < 3 or image.shape[-3] != 3 or 0 in image.shape:
        raise InvalidArgumentError(f"expected a tensor of shape (..., 3, H, W), got {tuple(image.shape)}")
    if image.dtype != torch.uint8 and not image.is_floating_point():
        raise InvalidArgumentError(f"expected a tensor of uint8 or floating point, got {image.dtype}")
    return image


def size_of(image: Picture) -> tuple[int, int]:
    """Return an image's height and width in pixels."""
    if isinstance(image, Image.Image):
        return image.height, image.width
    return image.shape[-2], image.shape[-1]


def sides(size: Size) -> Sequence[int]:
    """Wrap a single side length in a tuple, as `resize` expects. Return a sequence unchanged."""
    return size if isinstance(size, Sequence) else (size,)


def _square(size: Size) -> tuple[int, int]:
    return sides(size)[0], sides(size)[-1]


def resized_size(image_size: tuple[int, int], size: Sequence[int]) -> tuple[int, int]:
    """Return the height and width that `resize` produces for an image of `image_size`."""
    h, w = image_size
    if len(size) == 2:
        return size[0], size[1]
    long = int(size[0] * max(h, w) / min(h, w))
    return (size[0], long) if h <= w else (long, size[0])


def resize(image: Picture, size: Sequence[int], mode: Interpolation, antialias: bool = True) -> Picture:
    """Resize to (height, width). A single number sets the shorter side, and the longer side is rounded down.

    A Pillow image is always antialiased; `antialias` is for tensors.
    """
    out = resized_size(size_of(image), size)
    if out == size_of(image):
        return image
    if isinstance(image, Image.Image):
        return image.resize((out[1], out[0]), _PILLOW[mode])
    flat = image.reshape(-1, *image.shape[-3:])  # (N, C, H, W)
    work = flat if flat.dtype in (torch.float32, torch.float64) else flat.float()
    done = F.interpolate(work, out, mode=mode, align_corners=False, antialias=antialias)
    if image.dtype == torch.uint8:
        done = done.round().clamp(0, 255)  # bicubic interpolation can produce values outside [0, 255]
    return done.to(image.dtype).reshape(*image.shape[:-2], *out)  # (..., C, new height, new width)


def center_crop(image: Picture, size: tuple[int, int]) -> Picture:
    """Crop the center (height, width). Pad a smaller image with black, with any odd pixel at the right or bottom."""
    h, w = size_of(image)
    ch, cw = size
    top, left = crop_origin((h, w), size)
    if isinstance(image, Image.Image):
        return image.crop((left, top, left + cw, top + ch))  # Pillow fills areas outside the image with black
    inside = image[..., max(top, 0) : max(top, 0) + min(ch, h), max(left, 0) : max(left, 0) + min(cw, w)]
    pad_left, pad_top = max(-left, 0), max(-top, 0)
    return F.pad(inside, (pad_left, max(cw - w, 0) - pad_left, pad_top, max(ch - h, 0) - pad_top))


def crop_origin(image_size: tuple[int, int], size: tuple[int, int]) -> tuple[int, int]:
    """Return the top and left of a center crop of `size`. They are negative if the image is smaller than the crop."""
    # For an odd margin, `round` rounds half to even, which matches torchvision.
    top, left = (
        round((have - want) / 2) if want <= have else -((want - have) // 2)
        for have, want in zip(image_size, size, strict=True)
    )
    return top, left


def to_bytes(image: Picture) -> Tensor:
    """Convert a Pillow image to a channels-last uint8 tensor (C, H, W). Return a tensor unchanged."""
    if isinstance(image, Image.Image):
        return torch.from_numpy(np.require(image, np.uint8, "W")).permute(2, 0, 1)
    return image


def to_float(image: Picture) -> Tensor:
    """Convert to a float tensor (..., C, H, W) in [0, 1]. A floating-point tensor is returned unchanged."""
    image = to_bytes(image)
    if image.dtype == torch.uint8:
        return image.to(torch.float32, memory_format=torch.contiguous_format).div_(255)
    return image


def normalize(image: Tensor, mean: Sequence[float], std: Sequence[float]) -> Tensor:
    """(image - mean) / std for each channel of a floating-point tensor (..., C, H, W)."""
    shift = torch.tensor(mean, dtype=image.dtype, device=image.device).view(-1, 1, 1)
    scale = torch.tensor(std, dtype=image.dtype, device=image.device).view(-1, 1, 1)
    return (image - shift) / scale


def resize_crop_normalize(
    image: Picture,
    resize_size: Size,
    crop_size: Size,
    mean: Sequence[float],
    std: Sequence[float],
    interpolation: Interpolation,
    antialias: bool,
) -> Tensor:
    """Apply `resize`, `center_crop`, `to_float` and `normalize`. Pillow images use a fused kernel if possible."""
    crop = _square(crop_size)
    if isinstance(image, Image.Image):
        out = resized_size(size_of(image), sides(resize_size))
        if _is_width_first(size_of(image), out):
            return resize_normalize(image, out, (*crop_origin(out, crop), *crop), mean, std, interpolation)
    resized = resize(image, sides(resize_size), interpolation, antialias)
    return normalize(to_float(center_crop(resized, crop)), mean, std)


def resize_crop_bytes(
    image: Image.Image,
    resize_size: Size | None = None,
    crop_size: Size | None = None,
    interpolation: Interpolation = "bilinear",
    *,
    pin_memory: bool,
) -> Tensor:
    """Resize and center-crop a Pillow image in one pass, and return a uint8 tensor (3, height, width).

    A size of None skips that step. If the image was downscaled while it was decoded, the output size is computed from
    its original size, so that it is the same as after a full decode.
    """
    image = image if image.mode == "RGB" else image.convert("RGB")
    out = size_of(image) if resize_size is None else resized_size(original_size(image), sides(resize_size))
    if not _is_width_first(size_of(image), out):
        image = image.resize(out[::-1], _PILLOW[interpolation])
    pixels = pixels_of(image)
    # Whether torch can use the array without a copy. The strides are checked too, because NumPy calls a flipped image
    # of a single row contiguous although it has a negative stride, which torch rejects.
    is_dense = pixels.flags.carray and min(pixels.strides) > 0
    if resize_size is None and crop_size is None and not pin_memory and is_dense:
        return torch.from_numpy(pixels).permute(2, 0, 1)
    crop = out if crop_size is None else _square(crop_size)
    bicubic = interpolation == "bicubic"
    return resize_bytes(pixels, out, (*crop_origin(out, crop), *crop), bicubic=bicubic, pin_memory=pin_memory)


def resizing_of(
    size: tuple[int, int],
    original: tuple[int, int],
    resize_size: Size | None = None,
    crop_size: Size | None = None,
    interpolation: Interpolation = "bilinear",
) -> Resizing | None:
    """Return the settings with which the native batch kernel resizes and crops an image like `resize_crop_bytes`.

    Return None if the kernel cannot reproduce Pillow's result. `size` is the decoded image's (height, width), and
    `original` is its size before any downscaling by the decoder.
    """
    out = size if resize_size is None else resized_size(original, sides(resize_size))
    if interpolation not in FILTERS or not _is_width_first(size, out):
        return None
    crop = out if crop_size is None else _square(crop_size)
    top, left = crop_origin(out, crop)
    return Resizing(*out, -top, -left, *crop, FILTERS[interpolation])


def _is_width_first(size: tuple[int, int], out: tuple[int, int]) -> bool:
    """Return whether Pillow resizes the width before the height, for (height, width) `size` to `out`.

    The order affects rounding. The native resize kernel always starts with the width, so it matches Pillow only if this
    is true.
    """
    # Pillow 13 starts with the height if it loses more than twice as many pixels as the width. Earlier versions always
    # start with the width.
    return size[0] - out[0] <= 2 * max(size[1] - out[1], 0)
