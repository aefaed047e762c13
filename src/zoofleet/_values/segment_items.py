"""Segments of videos as items of a job, whose ids say which frames of which video they have."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from zoofleet._wire.levels import raise_level
from zoofleet._wire.sources import Identity
from zoofleet._wire.status import to_status
from zoofleet.errors import ZoofleetError
from zoofleet.v1 import vision_pb2

__all__ = [
    "CUTTING_LEVEL",
    "failed_segment",
    "mark_sampling",
    "number_of",
    "numbered",
    "segment_item",
    "set_source",
    "span_of",
]

CUTTING_LEVEL: Final = 5
"""Videos of jobs below this feature level are cut exactly as by 0.4, because resuming compares a segment's digest."""

_SEGMENT: Final = re.compile(r"(.*)#(\d{1,15})-(\d{1,15})(?:@(\d{1,11}))?", re.DOTALL | re.ASCII)


def mark_sampling(tasks: Iterable[vision_pb2.Task]) -> None:
    """Change the digest of tasks that sample by rate, so that 0.4's results, which may lack frames, are not fresh."""
    for task in tasks:
        if task.video.frames_per_second:
            task.extended = True  # as `resolve` sets it, so that uploads and manifests agree
            raise_level(task, CUTTING_LEVEL)


def span_of(item_id: str) -> tuple[str, int, int]:
    """Return what a segment's id says: the video's name, the first of its frames, and the one after the last.

    An id that no segment has is that of a video without frames.
    """
    found = _SEGMENT.fullmatch(item_id)
    return (found[1], int(found[2]), int(found[3])) if found else (item_id, 0, 0)


def numbered(item_id: str, number: int) -> str:
    """Return the id of a segment of a joined recording, which adds the segment's position in the job."""
    return f"{item_id}@{number}"


def number_of(item_id: str) -> int | None:
    """Return the position that `numbered` has added to an id, or None."""
    found = _SEGMENT.fullmatch(item_id)
    return int(found[4]) if found and found[4] else None


def segment_item(name: str, start: int, end: int, segment: vision_pb2.VideoSegment) -> vision_pb2.Item:
    """Return the item of the frames from `start` to the one before `end`."""
    return vision_pb2.Item(item_id=f"{name}#{start}-{end}", media=[vision_pb2.Media(segment=segment)])


def set_source(item: vision_pb2.Item, identity: Identity, last_taken: int) -> None:
    """Give a segment the source of its video, of which tasks take the frames up to `last_taken`."""
    _, start, end = span_of(item.item_id)
    item.source.name, item.source.version = identity
    item.source.partial = not start <= last_taken < end


def failed_segment(name: str, start: int, error: ZoofleetError) -> vision_pb2.Item:
    """Return the item that stands for all of a video from a frame on, whose result is an error."""
    return segment_item(name, start, start, vision_pb2.VideoSegment(error=to_status(error)))
