"""Calls the convolution kernels on NumPy arrays, after checking everything that the kernels take on trust.

Shapes: N images of H x W pixels, C input and K output channels.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from zoofleet._conv_abi import SIGNATURES, Activation, ConvParams, ConvStep, Residual

LINE_FLOATS: Final = 16
"""The number of floats in a cache line."""

_OUT_OF_MEMORY: Final = 3


class UnsupportedError(Exception):
    """The kernels cannot run this graph or this input, so ONNX Runtime must."""


class Geometry(NamedTuple):
    """A square convolution with the same zero padding on all sides."""

    in_channels: int
    out_channels: int
    kernel_size: int
    stride: int
    padding: int
    dilation: int
    groups: int

    def output_side(self, side: int) -> int:
        """Return the height or width of the output for that of the input; below 1 if the input is too small."""
        return (side + 2 * self.padding - self.dilation * (self.kernel_size - 1) - 1) // self.stride + 1


@dataclass(frozen=True, slots=True)
class PackedWeights:
    """The weights and bias of a convolution, in the layout of its kernel.

    Attributes:
        is_direct: whether the convolution must avoid Winograd's method.
        is_winograd: whether it uses that method, and could avoid it.
    """

    geometry: Geometry
    values: np.ndarray
    is_direct: bool
    is_winograd: bool


class Step(NamedTuple):
    """A convolution that is bound to its arrays. The arrays are listed to keep their addresses valid."""

    arguments: ConvStep
    arrays: Sequence[np.ndarray | None]


class Library:
    """The kernels of one process.

    Args:
        path: the library that the worker has loaded.
        threads: the number of threads per convolution.
    """

    def __init__(self, path: str, threads: int) -> None:
        self._functions = ctypes.CDLL(path)
        for name, (result, arguments) in SIGNATURES.items():
            function = getattr(self._functions, name)
            function.restype, function.argtypes = result, arguments
        self._lanes: int = self._functions.zoofleet_conv_lanes()
        self._threads = threads

    def supports(self, geometry: Geometry) -> bool:
        """Return whether a kernel implements this kind of convolution."""
        return bool(self._functions.zoofleet_conv_packed_size(ConvParams(*geometry, self._lanes)) >= 0)

    def pack(
        self, geometry: Geometry, weight: np.ndarray, bias: np.ndarray, *, is_direct: bool = False
    ) -> PackedWeights:
        """Pack float32 weights (K, C / groups, size, size) and a bias (K,), or raise UnsupportedError."""
        size, params = geometry.kernel_size, ConvParams(*geometry, self._lanes, is_direct=is_direct)
        shape = geometry.out_channels, geometry.in_channels // geometry.groups, size, size
        if (weight.shape, bias.shape) != (shape, shape[:1]) or not self.supports(geometry):
            raise UnsupportedError(f"weights {weight.shape} and a bias {bias.shape} for {geometry}")
        weight, bias = np.ascontiguousarray(weight.transpose(0, 2, 3, 1), np.float32), np.array(bias, np.float32)
        packed = aligned_floats(self._functions.zoofleet_conv_packed_size(params))
        _check(self._functions.zoofleet_conv_pack(params, weight.ctypes.data, bias.ctypes.data, packed.ctypes.data))
        direct_size = self._functions.zoofleet_conv_packed_size(ConvParams(*geometry, self._lanes, is_direct=True))
        return PackedWeights(geometry, packed, is_direct, is_winograd=len(packed) != direct_size)

    def bind(
        self,
        weights: PackedWeights,
        images: np.ndarray,
        output: np.ndarray,
        *,
        activation: Activation,
        residual: np.ndarray | None,
        when: Residual,
        pool: bool,
    ) -> Step:
        """Return a step that convolves `images` (N, H, W, C) into `output` (N, H', W', K).

        Each array may be a slice of a wider array's channels. `residual` has the output's shape, and is added as `when`
        says. With `pool`, a 3x3 max pooling with stride 2 and padding 1 follows.

        Raises:
            UnsupportedError: an array has another shape or layout.
        """
        geometry, (count, height, width, _) = weights.geometry, images.shape
        sides = [-(-geometry.output_side(side) // (2 if pool else 1)) for side in (height, width)]
        shape = count, *sides, geometry.out_channels
        pitches = (
            _pitch(images, (count, height, width, geometry.in_channels)),
            _pitch(output, shape),
            0 if residual is None else _pitch(residual, shape),
        )
        params = ConvParams(
            *geometry, self._lanes, activation, when, pool, count, height, width, *pitches, weights.is_direct
        )
        arrays = images, weights.values, residual, output
        return Step(ConvStep(params, *(None if each is None else each.ctypes.data for each in arrays)), arrays)

    def joined(self, steps: Sequence[Step]) -> Callable[[], None]:
        """Return a function that runs some steps in order."""
        arguments = (ConvStep * len(steps))(*(step.arguments for step in steps))

        def convolve() -> None:
            _check(self._functions.zoofleet_conv_steps(arguments, len(steps), self._threads))

        return convolve

    def bind_max_pool(
        self, images: np.ndarray, output: np.ndarray, size: int, stride: int, padding: int
    ) -> Callable[[], None]:
        """Return a function that takes the maximum of each square window. The arrays and errors are as for `bind`."""
        count, height, width, channels = shape = images.shape
        geometry = Geometry(channels, channels, size, stride, padding, 1, channels)
        params = ConvParams(*geometry, self._lanes, batch=count, height=height, width=width)
        params.input_pitch = _pitch(images, shape)
        params.output_pitch = _pitch(
            output, (count, geometry.output_side(height), geometry.output_side(width), channels)
        )

        def pool() -> None:
            _check(self._functions.zoofleet_max_pool(params, images.ctypes.data, output.ctypes.data))

        return pool


def aligned_floats(count: int) -> np.ndarray:
    """Return an uninitialized float32 array (count,) that starts at a cache line."""
    memory = np.empty(count + LINE_FLOATS, np.float32)
    start = -(memory.ctypes.data // 4) % LINE_FLOATS
    return memory[start : start + count]


def _pitch(array: np.ndarray, shape: tuple[int, ...]) -> int:
    """Return the floats between the pixels of an array, or raise UnsupportedError unless the kernels can address it."""
    if array.dtype != np.float32 or array.shape != shape or min(shape) < 1:
        raise UnsupportedError(f"a tensor is {array.dtype} {array.shape} instead of float32 {shape}")
    _, height, width, channels = shape
    pitch = array.strides[2] // 4
    if pitch < channels or array.strides != (4 * pitch * width * height, 4 * pitch * width, 4 * pitch, 4):
        raise UnsupportedError(f"a tensor {shape} has the strides {array.strides}")
    return int(pitch)


def _check(status: int) -> None:
    if status:
        raise MemoryError if status == _OUT_OF_MEMORY else UnsupportedError(f"a kernel returned the status {status}")
