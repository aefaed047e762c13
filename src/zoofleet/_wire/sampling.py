"""Which frames of a video a task takes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from zoofleet.errors import InvalidArgumentError
from zoofleet.v1 import vision_pb2

__all__ = ["FrameTimes", "every", "key", "rule", "stream_of"]

_MAX_RATE: Final = 1000.0
"""Most frames a second that a task may ask for."""

_EARLY: Final = 0.47
"""Fraction of the video's mean frame interval by which a frame may be early. At 0.5, common rates would tie."""

_LEGACY_EARLY: Final = 1e-3
"""The same in Zoofleet 0.4, as a fraction of the task's interval."""


class FrameTimes(Protocol):
    """What a rule looks at: a frame's position and seconds in its video, and whether it is decoded without others."""

    @property
    def index(self) -> int: ...
    @property
    def pts(self) -> float: ...
    @property
    def is_key(self) -> bool: ...


def every(frame: FrameTimes) -> bool:
    """Take a frame, whatever it is."""
    return True


def key(frame: FrameTimes) -> bool:
    """Take a frame that is decoded without others."""
    return frame.is_key


@dataclass(slots=True, eq=False)
class _Rate:
    """Takes one frame in each slot of 1 / `rate` seconds. `due` is the next slot."""

    rate: float
    legacy: bool
    due: int = 0

    def __call__(self, frame: FrameTimes) -> bool:
        slot = frame.pts * self.rate
        early = _LEGACY_EARLY if self.legacy else _EARLY * min(slot / max(frame.index, 1), 1)
        if slot < self.due - early:
            return False
        # Missed slots expire. A frame uses up only one, so that jitter cannot take the next frame's.
        self.due = (int(slot + early) if self.legacy else max(self.due, math.floor(slot - early))) + 1
        return True


def rule(options: vision_pb2.VideoTaskOptions, *, legacy: bool = False) -> Callable[[FrameTimes], bool]:
    """Return what says whether a task takes a frame. It is asked once for each frame, in order.

    It may be asked about those frames alone that another one of the same options has taken, and gives the same answers.
    Where a task takes all frames, it is `every`; where it takes key frames, `key`. With `legacy`, it takes the frames
    that Zoofleet 0.4 did.

    Raises:
        InvalidArgumentError: a number is out of range.
    """
    which = options.WhichOneof("rule")
    if which == "frame_step":
        step = options.frame_step
        if step < 1:
            raise InvalidArgumentError("frame_step of a task is 0; accepted: 1 or more", "frame_step")
        return (lambda frame: frame.index % step == 0) if step > 1 else every
    if which == "frames_per_second":
        rate = options.frames_per_second
        if not 0 < rate <= _MAX_RATE:
            raise InvalidArgumentError(
                f"frames_per_second is {rate:g}; accepted: more than 0, at most {_MAX_RATE:g}", "frames_per_second"
            )
        return _Rate(rate, legacy)
    if which == "key_frames" and options.key_frames:
        return key
    return every


def stream_of(options: Iterable[vision_pb2.VideoTaskOptions]) -> int | None:
    """Return the video stream that tasks choose, or None for the default.

    Raises:
        InvalidArgumentError: they choose different ones.
    """
    streams = {each.video_stream if each.HasField("video_stream") else None for each in options}
    if len(streams) > 1:
        raise InvalidArgumentError("the tasks differ in video_stream; accepted: the same in all", "video_stream")
    return next(iter(streams), None)
