"""Kernels that process many images in one call, without holding the GIL."""

from __future__ import annotations

import ctypes
import struct
from array import array
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from torch import Tensor

from zoofleet.models.ops import _library

FILTERS: Final = {"bilinear": 0, "bicubic": 1, "bilinear-opencv": 2}
"""Maps interpolation names to the values of the C enum `zoofleet_filter`."""

_JOB: Final = struct.Struct("13q")
"""The binary layout of the C structure `zoofleet_resize_job`: 13 int64 fields that describe one image's resize."""


class Resizing(NamedTuple):
    """How to resize and then crop or pad an image for a model, after its EXIF rotation. Lengths are in pixels.

    Attributes:
        resized_height: the height to which the image is resized.
        resized_width: the width to which the image is resized.
        top: the row of the model input at which the resized image starts. Negative for a crop.
        left: the column of the model input at which the resized image starts. Negative for a crop.
        height: the input's height.
        width: the input's width.
        filter: a value of `FILTERS`.
        fill: the gray level of the padding.
    """

    resized_height: int
    resized_width: int
    top: int
    left: int
    height: int
    width: int
    filter: int = 0
    fill: int = 0


def jpeg_headers(files: Sequence[bytes]) -> list[tuple[int, int, int]]:
    """Read the header of each JPEG file, and return its (height, width, EXIF orientation) without decoding it.

    The height and width are as stored, before any EXIF rotation. The height is 0 for a file that is not an ordinary
    JPEG.
    """
    sizes, headers = array("q", map(len, files)), array("q", [0, 0, 0]) * len(files)
    pointers = (ctypes.c_char_p * len(files))(*files)
    _library.cpu.zoofleet_jpeg_headers(pointers, sizes.buffer_info()[0], len(files), headers.buffer_info()[0])
    return list(zip(headers[::3], headers[1::3], headers[2::3], strict=True))


class ResizeJobs:
    """Rotates, resizes, crops and pads interleaved RGB images from one buffer into another.

    Args:
        jobs: for each image, its byte offsets in both buffers, its stored height and width, its EXIF orientation,
            and the fields of its `Resizing`.
        images: uint8, flat and contiguous. It may be refilled between calls of `run`.
        output: uint8, flat and contiguous, on the CPU.
    """

    def __init__(self, jobs: Iterable[Sequence[int]], images: npt.NDArray[np.uint8], output: Tensor) -> None:
        self._jobs = [_JOB.pack(*job) for job in jobs]
        self._owners = images, output
        self._buffers = images.ctypes.data, images.nbytes, output.data_ptr(), output.nbytes

    def run(self, start: int, end: int) -> None:
        """Run the resize jobs with indices in [start, end) in one kernel call."""
        jobs = self._jobs[start:end]
        _library.check(_library.cpu.zoofleet_resize_batch(b"".join(jobs), len(jobs), *self._buffers))
