"""Objects followed from frame to frame, by the method of ByteTrack.

Boxes of high score are matched with the predicted tracks first, and the tracks that are left with boxes of low score,
which are most often objects half hidden. Source: Zhang et al., ByteTrack: Multi-Object Tracking by Associating Every
Detection Box, ECCV 2022. A Kalman filter of constant velocity over centre, aspect ratio and height predicts the tracks,
with the noise of Wojke et al., Simple Online and Realtime Tracking with a Deep Association Metric, ICIP 2017.

The filter advances by the time between frames. Where its prediction is uncertain, because a track is new or frames are
far apart, boxes that overlap no track are matched by their Mahalanobis distance.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from zoofleet._tracking.counting import Counter, Sighting
from zoofleet.v1 import vision_pb2

__all__ = ["LOW_SCORE", "TrackedTask", "Tracker"]

_Array = npt.NDArray[np.float64]

LOW_SCORE: Final = 0.1
"""Least score of a box that can continue a track."""

_LEAST_IOU: Final = 0.2
_LEAST_LOW_IOU: Final = 0.5
_LEAST_NEW_IOU: Final = 0.3
"""Least overlap of a box and a predicted track that belong together: for a high score, for a low one, and for a high
one where the track has had one box only."""

_MAX_DISTANCE: Final = 9.49
"""Largest squared Mahalanobis distance of a box from its track: the 95% quantile of chi-square with 4 degrees."""

_MAX_JUMP: Final = 1.5
"""Largest distance of a box from its predicted track, in multiples of its longer side."""

_LOST_SECONDS: Final = 1.0
_LOST_FRAMES: Final = 2
"""A track ends when it has had no box for this long and has been missed in this many frames."""

_SPARSE_SECONDS: Final = 0.25
"""With frames this far apart, predictions are uncertain, and a new object gets an id at once."""

_STEPS_PER_SECOND: Final = 25
_POSITION_NOISE: Final = 1 / 20
_VELOCITY_NOISE: Final = 1 / 160
"""Standard deviations per step as shares of the box's height."""


@dataclass(eq=False)
class _Track:
    """An object that was seen.

    Attributes:
        label: its category.
        mean: centre x, centre y, width / height, height, and their velocities per step: (8,).
        covariance: (8, 8).
        seen: the time of its last box, in seconds.
        first_box: x0, y0, x1, y1 where it began.
        track_id: its id, 0 until it is confirmed.
        missed: frames since its last box.
        has_velocity: whether it has had a second box.
    """

    label: int
    mean: _Array
    covariance: _Array
    seen: float
    first_box: _Array
    track_id: int = 0
    missed: int = 0
    has_velocity: bool = False

    @classmethod
    def begin(cls, label: int, box: _Array, measured: _Array, time: float) -> _Track:
        """Begin a track at a box, given also as centre x, centre y, width / height, height."""
        deviations = _deviations(measured[3], 2, 10)
        return cls(label, np.concatenate([measured, np.zeros(4)]), np.diag(deviations**2), time, box)

    def predict(self, steps: float) -> None:
        """Move on to the next frame."""
        if self.missed:
            self.mean[7] = 0  # a box that shrank behind an obstacle must not go on shrinking
        motion = np.eye(8) + steps * np.eye(8, k=4)
        noise = steps * np.diag(_deviations(self.mean[3], 1, 1) ** 2)
        self.mean = motion @ self.mean
        self.covariance = motion @ self.covariance @ motion.T + noise
        self.missed += 1

    def innovation(self) -> _Array:
        """Return the covariance of the next box around the prediction: (4, 4)."""
        position = _POSITION_NOISE * self.mean[3]
        return self.covariance[:4, :4] + np.diag(np.array([position, position, 0.1, position]) ** 2)

    def update(self, measured: _Array, time: float) -> None:
        """Take in the box of the present frame."""
        innovation = self.innovation()
        gain = np.linalg.solve(innovation, self.covariance[:4]).T  # (8, 4)
        self.mean = self.mean + gain @ (measured - self.mean[:4])
        self.covariance = self.covariance - gain @ innovation @ gain.T
        self.seen, self.missed, self.has_velocity = time, 0, True


def _deviations(height: float, position: float, velocity: float) -> _Array:
    """Return the standard deviations of a track's state: (8,)."""
    place, speed = position * _POSITION_NOISE * height, velocity * _VELOCITY_NOISE * height
    return np.array([place, place, 1e-2, place, speed, speed, 1e-5, speed])


class Tracker:
    """Gives the objects of one video ids that stay from frame to frame.

    Args:
        score_threshold: boxes of at least this score are matched first, and may begin tracks.
        next_id: the first id to assign.

    Attributes:
        next_id: the next id to assign.
        confirmed: the box and time at which each track began that the last frame confirmed, by id.
    """

    def __init__(self, score_threshold: float, next_id: int = 1) -> None:
        self.next_id = next_id
        self.confirmed: dict[int, tuple[_Array, float]] = {}
        self._threshold = score_threshold
        self._tracks: list[_Track] = []
        self._time: float | None = None

    @property
    def alive(self) -> set[int]:
        """The ids of the tracks that have not ended."""
        return {track.track_id for track in self._tracks}

    def update(self, boxes: _Array, scores: _Array, labels: npt.NDArray[np.int64], time: float) -> list[int]:
        """Take in the next frame's detections.

        Args:
            boxes: (N, 4), x0, y0, x1, y1 in pixels.
            scores: (N,), those down to `LOW_SCORE`.
            labels: (N,), category indices; a track keeps its category.
            time: the frame's presentation time in seconds.

        Returns:
            The id of each detection's track, from 1; 0 where it belongs to none.
        """
        elapsed = np.inf if self._time is None else max(time - self._time, 0.0)
        self._time, self.confirmed = time, {}
        self._tracks = [
            track for track in self._tracks if time - track.seen <= _LOST_SECONDS or track.missed < _LOST_FRAMES
        ]
        for track in self._tracks:
            track.predict(elapsed * _STEPS_PER_SECOND or 1.0)  # some videos repeat timestamps
        ids = [0] * len(scores)
        usable = np.isfinite(boxes).all(axis=1)
        high = np.flatnonzero(usable & (scores >= self._threshold))
        low = np.flatnonzero(usable & (scores < self._threshold) & (scores >= LOW_SCORE))
        measured = _measured(np.where(np.isfinite(boxes), boxes, 0))

        def match(tracks: list[_Track], places: npt.NDArray[np.int64], least: float | None) -> npt.NDArray[np.int64]:
            """Give boxes to tracks by overlap, or for None by distance. Return the places of the remaining boxes."""
            if not tracks or not len(places):
                return places
            fits = _nearness(tracks, measured[places]) if least is None else _overlaps(tracks, boxes[places], least)
            fits[np.array([track.label for track in tracks])[:, None] != labels[places]] = 0
            pairs = _pairs(fits)
            for row, column in pairs:
                track, place = tracks[row], places[column]
                if not track.track_id:
                    self.confirmed[self._assign_id(track)] = track.first_box, track.seen
                track.update(measured[place], time)
                ids[place] = track.track_id
            return np.delete(places, [column for _, column in pairs])

        known = [track for track in self._tracks if track.track_id]
        high = match(known, high, _LEAST_IOU)
        # A track that was lost before comes back only by overlap with a box of high score.
        match([track for track in known if track.missed == 1], low, _LEAST_LOW_IOU)
        high = match([track for track in self._tracks if not track.track_id], high, _LEAST_NEW_IOU)
        is_sparse = elapsed >= _SPARSE_SECONDS
        uncertain = [track for track in self._tracks if track.missed == 1 and (is_sparse or not track.has_velocity)]
        high = match(uncertain, high, None)
        self._tracks = [track for track in self._tracks if track.track_id]  # what was seen once was a mistake
        for place in high:
            track = _Track.begin(int(labels[place]), boxes[place], measured[place], time)
            if is_sparse:
                ids[place] = self._assign_id(track)
            self._tracks.append(track)
        return ids

    def _assign_id(self, track: _Track) -> int:
        track.track_id = self.next_id
        self.next_id += 1
        return track.track_id


def _measured(boxes: _Array) -> _Array:
    """Return centre x, centre y, width / height and height of boxes: (N, 4)."""
    width, height = np.maximum(boxes[:, 2:] - boxes[:, :2], 1e-3).T
    return np.stack([boxes[:, 0] + width / 2, boxes[:, 1] + height / 2, width / height, height], axis=1)


def _pairs(fits: _Array) -> list[tuple[int, int]]:
    """Return the tracks (rows) and boxes (columns) that fit best in all. A fit of 0 excludes a pair."""
    # Imported here: it takes a second, which each worker's start would pay.
    from scipy.optimize import linear_sum_assignment

    rows, columns = linear_sum_assignment(fits, maximize=True)
    return [(row, column) for row, column in zip(rows, columns, strict=True) if fits[row, column] > 0]


def _overlaps(tracks: list[_Track], boxes: _Array, least: float) -> _Array:
    """Return the overlaps of predicted tracks and boxes, 0 where they are below `least`: (T, N)."""
    states = np.array([track.mean[:4] for track in tracks])
    half = np.stack([states[:, 2] * states[:, 3], states[:, 3]], axis=1) / 2
    overlaps = _iou(np.concatenate([states[:, :2] - half, states[:, :2] + half], axis=1), boxes)
    return np.where(overlaps >= least, overlaps, 0.0)


def _nearness(tracks: list[_Track], measured: _Array) -> _Array:
    """Return how near boxes are to predicted tracks, 0 where they are too far or of another size: (T, N)."""
    states = np.array([track.mean[:4] for track in tracks])
    offsets = measured - states[:, None]  # (T, N, 4)
    precisions = np.linalg.inv(np.array([track.innovation() for track in tracks]))
    distances = ((offsets @ precisions) * offsets).sum(axis=2)
    jumps = np.hypot(offsets[..., 0], offsets[..., 1]) / (measured[:, 3] * np.maximum(measured[:, 2], 1))
    possible = (distances < _MAX_DISTANCE) & (jumps <= _MAX_JUMP) & (abs(offsets[..., 3]) <= measured[:, 3] / 3)
    return np.where(possible, _MAX_DISTANCE - distances, 0.0)


def _iou(first: _Array, second: _Array) -> Any:
    """Return the overlaps of two sets of boxes: (N, M)."""
    corner = np.maximum(first[:, None, :2], second[None, :, :2])
    sides = np.clip(np.minimum(first[:, None, 2:], second[None, :, 2:]) - corner, 0, None)
    common = sides.prod(axis=2)
    areas = [(boxes[:, 2:] - boxes[:, :2]).clip(0).prod(axis=1) for boxes in (first, second)]
    return common / np.maximum(areas[0][:, None] + areas[1][None] - common, 1e-9)


class TrackedTask:
    """Tracks and counts the detections of one task in one video.

    Args:
        threshold: the least score of an object that need not belong to a track.
        options: has the lines and zones.
        next_id: the first track id to assign.
        totals: the totals of an earlier call that this one continues. None at the start of a video.
    """

    def __init__(
        self,
        threshold: float,
        options: vision_pb2.VideoTaskOptions,
        next_id: int = 1,
        totals: vision_pb2.Counts | None = None,
    ) -> None:
        self._threshold = threshold
        self._tracker = Tracker(threshold, next_id)
        self._counter = Counter(options, totals) if options.lines or options.zones else None

    @property
    def next_id(self) -> int:
        """The next track id to assign."""
        return self._tracker.next_id

    def totals(self) -> vision_pb2.Counts:
        """Return the totals after the last frame, without events."""
        return self._counter.totals() if self._counter else vision_pb2.Counts()

    def interrupt(self) -> None:
        """End all tracks at a gap in the video, across which objects cannot be followed."""
        self._tracker = Tracker(self._threshold, self.next_id)
        if self._counter:
            self._counter.interrupt()

    def follow(self, result: vision_pb2.Result, time: float) -> None:
        """Add tracks and counts to a result, and leave out the objects of low score that belong to no track.

        Args:
            result: the result of the next frame. One that has no detections stays as it is.
            time: the frame's presentation time in seconds.
        """
        if not result.HasField("detections"):
            return
        found = result.detections
        boxes = np.array(found.boxes, np.float64).reshape(-1, 4)
        scores = np.array(found.scores, np.float64)
        ids = self._tracker.update(boxes, scores, np.array(found.labels, np.int64), time)
        if self._counter:
            sightings = []
            for track_id, category, box in sorted(zip(ids, found.categories, boxes.tolist(), strict=True)):
                if track_id in self._tracker.confirmed:  # it may have crossed a line between its first two frames
                    first_box, first_time = self._tracker.confirmed[track_id]
                    sightings.append(Sighting(track_id, category, first_box.tolist(), first_time))
                if track_id:
                    sightings.append(Sighting(track_id, category, box, time))
            size = max(found.width, 1), max(found.height, 1)
            found.counts.CopyFrom(self._counter.update(sightings, self._tracker.alive, size, time))
        # They come best first, so that most often the last ones go.
        for place in reversed(range(len(ids))):
            if scores[place] < self._threshold and not ids[place]:
                _remove(found, place)
                del ids[place]
        found.track_ids.extend(ids)


def _remove(found: vision_pb2.Detections, place: int) -> None:
    """Take one object out of the parallel fields."""
    points = len(found.keypoint_names)
    for values, width in (
        (found.boxes, 4),
        (found.scores, 1),
        (found.labels, 1),
        (found.categories, 1),
        (found.masks, 1),
        (found.crops, 1),
        (found.keypoints, 3 * points),
        (found.keypoint_scores, points),
    ):
        if values:
            del values[width * place : width * (place + 1)]
