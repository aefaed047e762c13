"""Kernels that take a whole run of images in one call without the GIL."""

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
"""The values of `zoofleet_filter`, by interpolation."""

_JOB: Final = struct.Struct("13q")
"""`zoofleet_resize_job`."""


class Resizing(NamedTuple):
    """How an upright image becomes a model's input. All lengths are in pixels.

    Attributes:
        resized_height: the height to which the image is resized.
        resized_width: the same for the width.
        top: the row of the input at which the resized image begins. Negative for a crop.
        left: the same for the column.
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
    """Return the stored height, width and EXIF orientation of each file. Only an ordinary JPEG has a height above 0."""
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
        """Run the jobs from `start` up to `end`."""
        jobs = self._jobs[start:end]
        _library.check(_library.cpu.zoofleet_resize_batch(b"".join(jobs), len(jobs), *self._buffers))
