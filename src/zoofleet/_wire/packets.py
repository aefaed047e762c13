"""Which packets of a video segment a task needs. The cutter sends only these, and the worker decodes only these."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

from zoofleet.v1 import vision_pb2

__all__ = ["add_packets", "needed_packets"]

_LEAST_GAP: Final = 8
"""Packets that are worth leaving out: a decoder that begins anew takes about as long as some frames.

A larger value would make workers decode packets that earlier cutters have left out.
"""


def needed_packets(segment: vision_pb2.VideoSegment, taken: Iterable[int]) -> list[range]:
    """Return the packets that the taken frames are decoded from, in runs that can each be decoded by itself."""
    places = {packet: place for place, packet in enumerate(segment.frame_packets)}
    keys = [0, *(position for position, packet in enumerate(segment.packets) if packet.is_key and position)]
    wanted = []
    for place in taken:
        packet = segment.frame_packets[place] if place < len(segment.frame_packets) else len(segment.packets)
        if packet >= len(segment.packets):  # the segment contradicts itself
            continue
        group = bisect_right(keys, packet) - 1
        if group and place < places.get(keys[group], place + 1):
            group -= 1  # shown before the key frame, it needs what comes before that too
        wanted.append((keys[group], packet + 1))
    runs: list[range] = []
    for start, stop in sorted(wanted):
        if runs and start <= runs[-1].stop + _LEAST_GAP:
            runs[-1] = range(runs[-1].start, max(runs[-1].stop, stop))
        else:
            runs.append(range(start, stop))
    return runs


def add_packets(outline: vision_pb2.VideoSegment, packets: bytes) -> None:
    """Give an outline the packets that its taken frames need, from a serialized segment that has only packets."""
    given = vision_pb2.VideoSegment.FromString(packets).packets
    runs = [each for taken in outline.taken for each in needed_packets(outline, taken.frames)]
    for position in set().union(*runs):
        outline.packets[position].MergeFrom(given[position])
