"""The operator `zoofleet::winograd_conv2d`: a 3x3 convolution on the CPU with a quarter of the multiplications.

Its matrix kernel also runs 1x1 convolutions, whose weights torch would reorder at every call.

Letters in shapes: N images, C input channels, K output channels, H and W pixels.
"""

from __future__ import annotations

import ctypes
from typing import Final

import torch
from torch import Tensor

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.ops import _library

__all__ = ["LANES", "pack_weights", "winograd_conv2d"]

torch.library.define(
    "zoofleet::winograd_conv2d",
    "(Tensor input, Tensor packed, int out_channels, int kernel_size, int step, bool relu, int lanes) -> Tensor",
)

LANES: Final[int] = _library.cpu.zoofleet_winograd_lanes()
"""Floats in this CPU's vectors: 16 with AVX-512, 8 with AVX2, otherwise 4."""


def pack_weights(weight: Tensor, bias: Tensor | None, lanes: int = LANES) -> Tensor:
    """Transform the weights of a convolution for `winograd_conv2d`.

    Args:
        weight: float32 (K, C, 3, 3) or (K, C, 1, 1) on the CPU.
        bias: float32 (K,) on the CPU, or None.
        lanes: the vector width, 4, 8 or 16. Each works on every CPU; the default is the fastest.

    Returns:
        A flat tensor; for 3x3, about four times the size of `weight`.

    Raises:
        InvalidArgumentError: an argument is not as above.
    """
    if weight.shape[2:] not in ((3, 3), (1, 1)) or not _is_cpu_float(weight):
        raise InvalidArgumentError(f"weight is {_described(weight)}, not float32 (K, C, 3, 3) or (K, C, 1, 1)")
    if bias is not None and (bias.shape != weight.shape[:1] or not _is_cpu_float(bias)):
        raise InvalidArgumentError(f"bias is {_described(bias)}, not float32 ({len(weight)},) on the CPU")
    params = _library.WinogradParams(weight.shape[1], weight.shape[0], weight.shape[2], lanes=lanes)
    packed = torch.empty(_packed_size(params), dtype=torch.float32)
    weight, bias = weight.contiguous(), None if bias is None else bias.contiguous()
    pointers = (weight.data_ptr(), None if bias is None else bias.data_ptr(), packed.data_ptr())
    _library.check(_library.cpu.zoofleet_winograd_pack(ctypes.byref(params), *pointers))
    return packed


def winograd_conv2d(
    images: Tensor,
    packed: Tensor,
    out_channels: int,
    kernel_size: int = 3,
    step: int = 1,
    relu: bool = False,
    lanes: int = LANES,
) -> Tensor:
    """Convolve 3x3 with stride 1 and a zero padding equal to the dilation, or 1x1 without padding. No gradient.

    Args:
        images: float32 (N, C, H, W) on the CPU; copied unless it is channels-last.
        packed: the result of `pack_weights` for the same channels and lanes.
        out_channels: K.
        kernel_size: 3 or 1, as in the packed weights.
        step: the dilation of a 3x3 convolution, or the stride of a 1x1 one; at least 1.
        relu: whether negative outputs become 0.
        lanes: as given to `pack_weights`.

    Returns:
        (N, K, H, W), channels-last. A stride divides H and W, rounding up.

    Raises:
        InvalidArgumentError: an argument is not as above.
    """
    output: Tensor = torch.ops.zoofleet.winograd_conv2d(images, packed, out_channels, kernel_size, step, relu, lanes)
    return output


def _is_cpu_float(tensor: Tensor) -> bool:
    return tensor.dtype == torch.float32 and tensor.is_cpu


def _described(tensor: Tensor) -> str:
    return f"{tensor.dtype} {tuple(tensor.shape)} on {tensor.device}"


def _packed_size(params: _library.WinogradParams) -> int:
    size: int = _library.cpu.zoofleet_winograd_packed_size(ctypes.byref(params))
    if size < 0:
        raise InvalidArgumentError(
            f"{params.in_channels} input channels, {params.out_channels} output channels and {params.lanes} lanes; "
            "accepted: at least one channel each, and 4, 8 or 16 lanes"
        )
    return size


def _empty_output(
    images: Tensor, packed: Tensor, out_channels: int, kernel_size: int, step: int, relu: bool, lanes: int
) -> Tensor:
    if images.ndim != 4 or not _is_cpu_float(images):
        raise InvalidArgumentError(f"images are {_described(images)}, not float32 (N, C, H, W) on the CPU")
    if step < 1 or kernel_size not in (1, 3):
        raise InvalidArgumentError(f"step is {step} and kernel_size {kernel_size}; accepted: at least 1, and 1 or 3")
    count, _, height, width = images.shape
    if kernel_size == 1:
        height, width = (height + step - 1) // step, (width + step - 1) // step
    return images.new_empty(count, height, width, out_channels).permute(0, 3, 1, 2)


@torch.library.impl("zoofleet::winograd_conv2d", "cpu")
def _winograd_conv2d(
    images: Tensor, packed: Tensor, out_channels: int, kernel_size: int, step: int, relu: bool, lanes: int
) -> Tensor:
    output = _empty_output(images, packed, out_channels, kernel_size, step, relu, lanes)
    count, channels, height, width = images.shape
    params = _library.WinogradParams(channels, out_channels, kernel_size, count, height, width, step, lanes, relu)
    size = _packed_size(params)
    if packed.shape != (size,) or not _is_cpu_float(packed):
        raise InvalidArgumentError(f"packed is {_described(packed)}; these channels and lanes need float32 ({size},)")
    pixels, packed = images.permute(0, 2, 3, 1).contiguous(), packed.contiguous()  # (N, H, W, C)
    status = _library.cpu.zoofleet_winograd(
        ctypes.byref(params), pixels.data_ptr(), packed.data_ptr(), torch.get_num_threads(), output.data_ptr()
    )
    _library.check(status)
    return output


torch.library.register_fake("zoofleet::winograd_conv2d", _empty_output)
