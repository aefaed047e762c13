"""Encodes and decodes segmentation label maps, which are stored as paletted PNGs with PASCAL VOC's colors."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

import numpy as np
import numpy.typing as npt
from zlib_ng import zlib_ng

from zoofleet._media.drawing.palette import voc_palette
from zoofleet._media.image.png import decode_png
from zoofleet.errors import InvalidArgumentError

_LEVEL: Final = 2
"""The compression level for label map PNGs: the fastest level at which zlib-ng uses dynamic Huffman codes."""


@dataclass(frozen=True, slots=True)
class EncodedMap:
    """A label map encoded as a PNG, with the size and pixel counts that its result record needs.

    Attributes:
        height: the height in pixels.
        width: the width in pixels.
        png: the file.
        pixel_counts: the number of pixels of each label, from 0 to the highest that occurs.
    """

    height: int
    width: int
    png: bytes
    pixel_counts: Sequence[int]

    @classmethod
    def of(cls, labels: npt.NDArray[np.uint8]) -> EncodedMap:
        """Encode a label map as a PNG. Raises InvalidArgumentError unless it is a non-empty uint8 (H, W) array."""
        if labels.ndim != 2 or labels.dtype != np.uint8 or not labels.size:
            raise InvalidArgumentError(
                f"a label map of {labels.dtype} {labels.shape}; accepted: uint8 (H, W), not empty"
            )
        (height, width), scanlines = labels.shape, np.pad(labels, ((0, 0), (1, 0))).ravel()
        return cls.of_stream(height, width, zlib_ng.compress(scanlines.data, _LEVEL), count_pixels(labels))

    @classmethod
    def of_stream(cls, height: int, width: int, compressed: bytes, pixel_counts: Sequence[int]) -> EncodedMap:
        """Build an `EncodedMap` from `compressed`, the PNG's scanlines that are already zlib-compressed."""
        return cls(height, width, _png(height, width, compressed), pixel_counts)

    def is_whole(self) -> bool:
        """Return whether the map is intact, without decompressing it.

        The PNG must have the structure that this module writes and a valid checksum, and `pixel_counts` must add up to
        the number of pixels.
        """
        if not 0 < self.height * self.width == sum(self.pixel_counts):
            return False
        compressed = self.png[len(_header(self.height, self.width)) + 8 : -len(_END) - 4]
        return self.png == _png(self.height, self.width, compressed)

    def decode(self) -> npt.NDArray[np.uint8]:
        """Decode the PNG to a label map, uint8 (H, W). Raises DataLossError if it is damaged."""
        return decode_png(self.png, self.width, self.height, mode="P")


def count_pixels(labels: npt.NDArray[np.uint8]) -> list[int]:
    """Return the number of pixels of each label, from 0 to the highest that occurs."""
    flat = labels.ravel()
    ends = np.flatnonzero(np.append(flat[1:] != flat[:-1], flat.size > 0))  # counting runs of pixels is faster
    counts: list[int] = np.bincount(flat[ends], np.diff(ends, prepend=-1)).astype(np.int64).tolist()
    return counts


def _chunk(kind: bytes, data: bytes) -> bytes:
    return b"".join((len(data).to_bytes(4), kind, data, zlib_ng.crc32(data, zlib_ng.crc32(kind)).to_bytes(4)))


_END: Final = _chunk(b"IEND", b"")


@lru_cache(1024)
def _header(height: int, width: int) -> bytes:
    header = struct.pack(">2I5B", width, height, 8, 3, 0, 0, 0)  # 8-bit palette indices, not interlaced
    return b"\x89PNG\r\n\x1a\n" + _chunk(b"IHDR", header) + _chunk(b"PLTE", voc_palette().tobytes())


def _png(height: int, width: int, compressed: bytes) -> bytes:
    return b"".join((_header(height, width), _chunk(b"IDAT", compressed), _END))
