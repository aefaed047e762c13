"""Decodes a run of ordinary JPEG files into one buffer of model inputs.

The pixels equal the output of `decode_bounded` followed by the model's preset, the path that all other files take.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final

import numpy as np
import simplejpeg

from zoofleet._media.image.reduction import reduction_factor
from zoofleet.models.ops._batches import ResizeJobs, Resizing
from zoofleet.worker.runtime.device.stacks import BufferedImage, new_buffer

Size = tuple[int, int]

_SCRATCH_BYTES: Final = 4 * 1024 * 1024
"""Decoded bytes per call of the resize kernel: several web images, which still fit into the CPU's cache."""


@dataclass(frozen=True, slots=True)
class JpegGeometry:
    """How the JPEG files of one size and orientation become inputs.

    Attributes:
        image_size: (H, W) of the upright image.
        reduced_size: its size after scaled decoding, or None.
        decoded: the height and width that the decoder returns, before the rotation.
        orientation: the EXIF orientation.
        resizing: the steps after the rotation.
        pixels: the pixels of the file or of the input, whichever has more. It bounds time and memory.
    """

    image_size: Size
    reduced_size: Size | None
    decoded: Size
    orientation: int
    resizing: Resizing
    pixels: int

    @classmethod
    def of(
        cls, header: tuple[int, int, int], min_side: int | None, resizing_of: Callable[[Size, Size], Resizing | None]
    ) -> JpegGeometry | None:
        """Return the geometry for an entry of `jpeg_headers`, or None if `Runner.resizing` returns None."""
        height, width, orientation = header
        factor = reduction_factor(height, width, min_side)
        rows, columns = -(-height // factor), -(-width // factor)
        size, original = ((columns, rows), (width, height)) if orientation >= 5 else ((rows, columns), (height, width))
        if (resizing := resizing_of(size, original)) is None:
            return None
        pixels = max(height * width, resizing.height * resizing.width)
        return cls(original, size if factor > 1 else None, (rows, columns), orientation, resizing, pixels)


def decode_run(
    files: Sequence[bytes], geometries: Sequence[JpegGeometry], *, pin_memory: bool
) -> list[BufferedImage | None]:
    """Return the input of each file, or None for a file that the decoder rejects or warns about."""
    # Decoding evicts the CPU's caches, which makes Python several times slower. So all other work is done before or
    # after the decoding loop.
    sizes = [(geometry.resizing.height, geometry.resizing.width) for geometry in geometries]
    order = sorted(range(len(files)), key=sizes.__getitem__)  # inputs of one size then reach the device in one copy
    ordered = [geometries[index] for index in order]
    *targets, total = accumulate([3 * sizes[index][0] * sizes[index][1] for index in order], initial=0)
    sources, scratch_bytes = _scratch_offsets(ordered)
    scratch, buffer = np.empty(scratch_bytes, np.uint8), new_buffer(total, pin_memory=pin_memory)
    jobs = [
        (source, target, *geometry.decoded, geometry.orientation, *geometry.resizing)
        for source, target, geometry in zip(sources, targets, ordered, strict=True)
    ]
    resize, free = ResizeJobs(jobs, scratch, buffer), scratch.data
    steps = [
        (files[index], *(geometry.decoded if geometry.reduced_size else (0, 0)), free[source:])
        for index, geometry, source in zip(order, ordered, sources, strict=True)
    ]
    decoded = []
    for start, end in pairwise([at for at, source in enumerate([*sources, 0]) if not source]):
        for data, height, width, into in steps[start:end]:
            try:
                decoded.append(simplejpeg.decode_jpeg(data, min_height=height, min_width=width, buffer=into))
            except ValueError:
                decoded.append(None)
        resize.run(start, end)
    images: list[BufferedImage | None] = [None] * len(files)
    for index, target, pixels in zip(order, targets, decoded, strict=True):
        if pixels is not None and pixels.shape[:2] == geometries[index].decoded:
            images[index] = BufferedImage(buffer, target, sizes[index])
    return images


def _scratch_offsets(geometries: Sequence[JpegGeometry]) -> tuple[list[int], int]:
    """Return each image's offset in the scratch buffer, wrapping to 0 when it is full, and the buffer's size."""
    lengths = [3 * geometry.decoded[0] * geometry.decoded[1] for geometry in geometries]
    size, offsets, end = max(min(sum(lengths), _SCRATCH_BYTES), *lengths), [], 0
    for length in lengths:
        offsets.append(end if end + length <= size else 0)
        end = offsets[-1] + length
    return offsets, size
