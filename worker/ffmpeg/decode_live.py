"""What decodes live sources, each in a process of its own, and puts their frames on one line of time."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Sequence
from contextlib import closing
from typing import Any, BinaryIO, Final

from zoofleet._media.video.arriving import ArrivingVideo
from zoofleet._media.video.videos import Frame, VideoReader
from zoofleet._wire.sampling import key
from zoofleet.errors import UnavailableError, ZoofleetError
from zoofleet.worker.ffmpeg.decode_file import Output, Source, Takers, describe
from zoofleet.worker.ffmpeg.motion import MotionGates
from zoofleet.worker.ffmpeg.sparse_reader import SparseReader

__all__ = ["decode_live"]

_JUMP_SECONDS: Final = 10.0
"""By how much a frame may come later than its place says; beyond, the source has set its clock."""

_DRIFT: Final = 1e-3
"""How much slower than ours a source's clock may run; those of cameras are off by less than a tenth of that."""

_URL_BYTES: Final = 64 * 1024


def decode_live(
    source: int,
    output: Output,
    *,
    options: Sequence[bytes],
    max_pixels: int,
    max_bytes: int,
    max_delay: float,
    is_remote: bool,
) -> dict[str, Any]:
    """Decode a live source, and send the frames that tasks take.

    Args:
        source: a socket (see `Source`) that the source's bytes come from, or one URL after another, each as a message.
        output: takes the frames. It is told whenever the source at a URL is lost, with the reason.
        options: what each task does in the video, a serialized `VideoTaskOptions`.
        max_pixels: number of pixels that a frame may have at most.
        max_bytes: bytes that the source may have where its container has to be written to disk.
        max_delay: seconds after a frame's arrival in which its results should come.
        is_remote: whether URLs come.
    """
    output.gates = MotionGates(options)
    live = _LiveDecoding(output, options, max_delay)
    arriving = Source(source)
    if not is_remote:
        video = ArrivingVideo(arriving.read, max_bytes, is_endless=True)
        with video.opened() as file:
            live.decode(file, max_pixels)
        return {}
    while url := arriving.read(_URL_BYTES):
        lost: ZoofleetError = UnavailableError("the source has ended")
        try:
            live.decode(url.decode(), max_pixels)
        except ZoofleetError as error:
            lost = error
        output.tell("lost", error=describe(lost))
    return {}


class _LiveDecoding:
    """Decodes a live source as it comes, over all of its connections.

    Where it cannot follow, it goes on at the next frame that needs no others.
    """

    def __init__(self, output: Output, options: Sequence[bytes], max_delay: float) -> None:
        self._skipped_count = 0
        """Frames that were not decoded."""
        self._output = output
        self._takers = Takers(options)
        self._max_delay = max_delay
        self._clock = _Clock()
        self._reconnection_count = 0
        self._first_index = 0
        """The index of the present connection's first frame."""
        self._next_index = 0

    def decode(self, file: BinaryIO | ArrivingVideo | str, max_pixels: int) -> None:
        """Decode one connection to its end.

        Args:
            file: the source, or its URL on this machine.
            max_pixels: number of pixels that a frame may have at most.

        Raises:
            ZoofleetError: whatever `VideoReader` raises.
        """
        # By what else tasks take frames depends on the line of time, on which a frame stands once it is decoded.
        reader = SparseReader(file, max_pixels, None, key) if self._takers.take_keys else VideoReader(file, max_pixels)
        self._first_index = self._next_index
        skipped_before = self._skipped_count
        with closing(reader):
            try:
                for frame in self._output.frames(reader):
                    self._skipped_count = skipped_before + reader.skipped_count
                    self._take(reader, frame)
            finally:
                self._skipped_count = skipped_before + reader.skipped_count
                self._next_index = self._first_index + reader.decoded_count + reader.skipped_count
                self._output.tell("skipped", count=self._skipped_count)

    def _take(self, reader: VideoReader, frame: Frame) -> None:
        is_first = frame.index == 0
        self._reconnection_count += is_first and self._next_index > 0
        seconds = None if frame.ticks is None or not reader.has_timestamps else frame.ticks * float(reader.time_base)
        now = time.monotonic()
        index = self._first_index + frame.index
        step = (index + 1 - self._next_index) / (reader.frame_rate or 25)
        pts, arrived = self._clock.place(seconds, now, step=step, is_first=is_first)
        if now > arrived + self._max_delay / 2:
            reader.skip()
        self._next_index = index + 1
        frame = dataclasses.replace(frame, index=index, pts=pts)
        if taken := self._takers.of(frame):
            self._output.write(
                frame,
                taken,
                arrived=arrived,
                dropped_count=self._skipped_count,
                reconnection_count=self._reconnection_count,
            )


class _Clock:
    """Puts the frames of a live source on one line of time, however often the source sets its clock."""

    def __init__(self) -> None:
        self._pts = 0.0
        """Of the last frame."""
        self._shift: float | None = None
        """What to add to the source's time. None before a frame has had one."""
        self._least_lag: float | None = None
        """What our clock has more than `_pts` where a frame comes without delay."""

    def place(self, seconds: float | None, now: float, *, step: float, is_first: bool) -> tuple[float, float]:
        """Return a frame's presentation time from the first frame on, and when it came, or would have without delay.

        Args:
            seconds: the frame's time by the source's clock. None where it has none.
            now: the time by ours.
            step: seconds from the frame before to this one, by the frame rate.
            is_first: whether the frame is the first one of a connection.
        """
        if self._least_lag is None:
            self._least_lag = now
        pts = max(now - self._least_lag, self._pts)
        if seconds is not None:
            if self._shift is None and not is_first:
                self._shift = self._pts + step - seconds  # the first frame of RTSP has no time
            elif self._shift is None or is_first or not 0 <= seconds + self._shift - self._pts < _JUMP_SECONDS + step:
                self._shift = pts - seconds
            pts = seconds + self._shift
        elif is_first:
            self._shift = None
        self._least_lag = min(self._least_lag + _DRIFT * (pts - self._pts), now - pts)
        self._pts = pts
        return pts, pts + self._least_lag
