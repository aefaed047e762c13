"""Finds the frames that no other frame refers to, which a decoder can skip without changing any pixel of the others."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

__all__ = ["is_disposable"]

_START_CODE: Final = re.compile(b"\0\0\1(.)", re.DOTALL)

_SLICE: Final = 0x01
"""The header of a NAL unit with a slice whose `nal_ref_idc` is 0 (ITU-T H.264, section 7.3.1)."""

_ACCOMPANYING: Final = (0x06, 0x09, 0x0C)
"""The headers of supplemental information, access unit delimiters and filler data."""


def is_disposable(codec: str, extradata: bytes | None, packet: bytes) -> bool:
    """Return whether a packet is well-formed H.264 with a frame that no other refers to.

    H.265 marks such frames too, but frames of higher temporal layers may still refer to them.

    Args:
        codec: the codec, as FFmpeg names it.
        extradata: the stream's, which says how its packets are divided.
        packet: the packet's bytes.
    """
    if codec != "h264":
        return False
    if extradata and extradata[0] == 1 and len(extradata) > 4:
        headers = set(_headers(packet, (extradata[4] & 3) + 1))
    else:
        headers = {match[1][0] for match in _START_CODE.finditer(packet)}
    return headers.difference(_ACCOMPANYING) == {_SLICE}


def _headers(packet: bytes, length_bytes: int) -> Iterator[int]:
    """Yield the header of each length-prefixed NAL unit, or -1 for one that does not fit."""
    start = 0
    while start < len(packet):
        body = start + length_bytes
        start = body + int.from_bytes(packet[start:body], "big")
        if not body < start <= len(packet):
            yield -1
            return
        yield packet[body]
