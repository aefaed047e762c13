"""Quick looks at the segments of JPEG files: for metadata, and for a missing end marker."""

from __future__ import annotations

import re
from typing import Final

import simplejpeg

__all__ = ["END_MARKER", "lacks_only_end_marker", "may_have_orientation"]

END_MARKER: Final = b"\xff\xd9"

_SEGMENT: Final = re.compile(rb"\xff([\xc0-\xcf\xda-\xfe])")
"""A marker that is followed by a length (ITU-T T.81, table B.1). Compressed data contains none."""

_HUFFMAN_FRAMES: Final = b"\xc0\xc1\xc2"
_SCAN: Final = b"\xda"
_APP1: Final = b"\xe1"


def may_have_orientation(data: bytes) -> bool:
    """Return False if a JPEG has no APP1 segment, which holds EXIF and XMP, before its pixels."""
    position = 2
    while (found := _SEGMENT.match(data, position)) and found[1] != _APP1:
        if found[1] == _SCAN:
            return False
        position += 2 + int.from_bytes(data[position + 2 : position + 4])
    return True


def lacks_only_end_marker(data: bytes, *, cmyk: bool) -> bool:
    """Return whether a JPEG that ends early still contains all of its pixels.

    Args:
        data: the file.
        cmyk: whether the file has four channels.
    """
    try:
        # Strict decoding fails if a scan runs out of data. The smallest scale reads as much, in far less memory.
        simplejpeg.decode_jpeg(data + END_MARKER, "CMYK" if cmyk else "RGB", min_height=1, min_width=1, strict=True)
    except ValueError:
        return False
    return _has_all_scans(data)


def _has_all_scans(data: bytes) -> bool:
    """Return whether every coefficient has its last bit. A progressive file that ends between scans decodes blurred."""
    missing: set[tuple[int, int]] | None = None
    position = 0
    while found := _SEGMENT.search(data, position):
        start = found.end()
        position = start + int.from_bytes(data[start : start + 2])
        body = data[start + 2 : position]
        if found[1] in _HUFFMAN_FRAMES:
            missing = {(component, index) for component in body[6::3] for index in range(64)}
        elif found[1] == _SCAN and missing and len(body) > 3 and not body[-1] & 0x0F:
            missing -= {(component, index) for component in body[1:-3:2] for index in range(body[-3], body[-2] + 1)}
    return missing == set()
