"""Tracks and counts the objects of one `AnalyzeVideo` call. It runs in a child process, and imports no torch."""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from zoofleet._tracking.tracking import TrackedTask
from zoofleet.v1 import vision_pb2

__all__ = ["FrameToTrack", "TaskToTrack", "TrackedFrame", "Trackers"]

_MAX_TRACK_ID: Final = 4_000_000_000
"""Above this, a resumed call starts at 1 again, because track ids have 32 bits."""


class TaskToTrack(NamedTuple):
    """A task that tracks.

    Attributes:
        threshold: the least score of an object that need not belong to a track.
        options: has the lines and zones.
        saved_place: its position in the checkpoint that the call resumes from, or None.
    """

    threshold: float
    options: vision_pb2.VideoTaskOptions
    saved_place: int | None


class FrameToTrack(NamedTuple):
    """A frame's untracked results.

    Attributes:
        pts: its presentation time in seconds.
        arrival: when a live frame arrived, in seconds since the epoch.
        results: serialized, by the positions of their tasks.
    """

    pts: float
    arrival: float
    results: Mapping[int, bytes]


class TrackedFrame(NamedTuple):
    """A frame's results with tracks and counts.

    Attributes:
        results: serialized, by the positions of their tasks.
        checkpoint: for a live source, the serialized `Checkpoint` after the frame.
        alive: for a live source, the ids of each task's tracks that have not ended.
    """

    results: Mapping[int, bytes]
    checkpoint: bytes
    alive: Mapping[int, set[int]]


class Trackers:
    """The trackers of a call's tasks.

    Args:
        tasks: None for each task that does not track.
        saved: the checkpoint to resume from, which may be empty.
        is_live: whether each frame needs a checkpoint.

    Raises:
        InvalidArgumentError: the checkpoint is damaged.
    """

    def __init__(self, tasks: Sequence[TaskToTrack | None], saved: vision_pb2.Checkpoint, *, is_live: bool) -> None:
        importlib.import_module("scipy.optimize")  # or a live source would wait for that at its second frame
        self._is_live = is_live
        self._task_count = len(tasks)
        self._trackers: dict[int, TrackedTask] = {}
        next_id = saved.next_track_id if 0 < saved.next_track_id <= _MAX_TRACK_ID else 1
        for place, task in enumerate(tasks):
            if task is None:
                continue
            tracker = self._trackers[place] = TrackedTask(task.threshold, task.options, next_id)
            if (at := task.saved_place) is not None:
                has_tracks = at < len(saved.tracking) and saved.HasField("time")
                tracker.restore(saved.counts[at], saved.tracking[at] if has_tracks else vision_pb2.TrackingState())
        self._saved_time = saved.time.seconds + saved.time.nanos / 1e9 if saved.HasField("time") else None
        self._time_shift = 0.0
        """What the trackers' times are ahead of presentation times: they count from the checkpoint's frame."""

    def follow(self, frames: Sequence[FrameToTrack]) -> list[TrackedFrame]:
        """Take the next frames, in order."""
        return [self._follow(frame) for frame in frames]

    def _follow(self, frame: FrameToTrack) -> TrackedFrame:
        if self._saved_time is not None:
            self._time_shift = max(frame.arrival - self._saved_time, 0.0) - frame.pts
            self._saved_time = None
        results = {}
        for place, data in frame.results.items():
            result = vision_pb2.Result.FromString(data)
            # In whole nanoseconds, as jobs have it, so that both count alike at exact thresholds.
            self._trackers[place].follow(result, int(frame.pts * 1e9) / 1e9 + self._time_shift)
            results[place] = result.SerializeToString()
        if not self._is_live:
            return TrackedFrame(results, b"", {})
        alive = {place: tracker.alive for place, tracker in self._trackers.items()}
        return TrackedFrame(results, self._checkpoint(frame).SerializeToString(), alive)

    def _checkpoint(self, frame: FrameToTrack) -> vision_pb2.Checkpoint:
        trackers, time = list(map(self._trackers.get, range(self._task_count))), frame.pts + self._time_shift
        checkpoint = vision_pb2.Checkpoint(
            next_track_id=max(tracker.next_id for tracker in self._trackers.values()),
            counts=[tracker.totals() if tracker else vision_pb2.Counts() for tracker in trackers],
            tracking=[tracker.save(time) if tracker else vision_pb2.TrackingState() for tracker in trackers],
        )
        checkpoint.time.FromNanoseconds(int(frame.arrival * 1e9))
        return checkpoint
