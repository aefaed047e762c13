"""Multi-object tracking: matches each frame's detected boxes with existing tracks.

High-score boxes are matched first, by motion, category and appearance. As in ByteTrack (Zhang et al., ECCV 2022), the
unmatched tracks are then matched by overlap with low-score boxes, which are often partly hidden objects.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import compress
from typing import Final, NamedTuple

import numpy as np

from zoofleet._video.tracking.duplicates import SAME_OBJECT_IOU, find_duplicates
from zoofleet._video.tracking.geometry import iou, touching
from zoofleet._video.tracking.motion import Array, Filters, Indices, measure
from zoofleet._video.tracking.sampling import SamplingCheck

__all__ = [
    "LOST_FRAMES",
    "LOST_SECONDS",
    "LOW_SCORE",
    "MAX_GAP_SECONDS",
    "Frame",
    "Step",
    "Track",
    "Tracker",
    "best_pairs",
    "is_gap",
]


LOW_SCORE: Final = 0.1
"""Minimum score at which a detection can continue an existing track, unless the task's threshold is even lower."""

_NEW_OBJECT: Final = 10.0
_SPARSE_NEW_OBJECT: Final = 2.5
"""`_NEW_OBJECT` is the matching cost (a negative log-likelihood) above which a box starts a new track instead of
continuing one. The limit rises by up to `_SPARSE_NEW_OBJECT` as the time between frames grows."""

_MISSED_COST: Final = 2.0
_OTHER_LABEL_COST: Final = 4.0
_APPEARANCE_COST: Final = 4.0
"""Penalties on matching a box with a track: `_MISSED_COST` if the track had no box in the previous frame,
`_OTHER_LABEL_COST` if it has never had the box's label, and up to `_APPEARANCE_COST` if their embeddings differ."""

_MIN_IOU: Final = 0.5
"""Minimum IoU between a track and a box when they are matched by overlap alone."""

LOST_SECONDS: Final = 2.0
LOST_FRAMES: Final = 2
"""A track ends once it has had no box for `LOST_SECONDS` and has been missed in `LOST_FRAMES` frames."""

_GAP_INTERVALS: Final = 4
"""The time between two frames counts as a gap in the video if it exceeds both this many usual frame intervals and
`LOST_SECONDS`. Only stationary objects keep their tracks across a gap."""

_STATIONARY_SECONDS: Final = 2.0
MAX_GAP_SECONDS: Final = 600.0
"""An object is stationary after `_STATIONARY_SECONDS` in one place. Its track survives a gap in the video of up to
`MAX_GAP_SECONDS`; after that, another object may have taken its place."""

_STEADY_HITS: Final = 3
"""Minimum number of detections that a track needs to be kept indefinitely while the scene is static and the detector is
skipped. A track with fewer may be a false positive."""

_SPARSE_SECONDS: Final = 0.25
"""If frames are at least this many seconds apart, a new track gets an id without waiting for a second box."""


class Step(NamedTuple):
    """One box of a track: its time in seconds, its score, and x0, y0, x1, y1 in pixels."""

    time: float
    score: float
    box: Sequence[float]


@dataclass(eq=False, slots=True)
class Track:
    """The state of one tracked object. Times are in seconds.

    Attributes:
        labels: the labels that it has had.
        seen: the time of its last box.
        rest: a reference box for detecting movement. It is replaced when the object moves away from it.
        rest_time: when `rest` was last replaced; minus infinity if the object has never moved.
        track_id: its id, 0 until it is confirmed.
        missed: frames since its last box.
        hits: the number of its boxes.
        appearance: the running mean of its embeddings, of length 1. None without embeddings.
        box: its last box. Only `ObjectTracker` sets this and the following attributes.
        origin: until it has an id, its first box and that box's time.
        is_lone: whether it began in the last frame with a confident box, where no box had been before.
        velocity: its last x and y velocity in pixels per second, if its object is hidden.
        trail: until it has an id, its boxes. Only `TentativeTracker` sets this and the following attribute.
        is_tentative: whether none of its boxes has reached the threshold.
    """

    labels: set[int]
    seen: float
    rest: list[float]
    rest_time: float
    track_id: int = 0
    missed: int = 0
    hits: int = 1
    appearance: Array | None = None
    box: Sequence[float] = ()
    origin: tuple[Sequence[float], float] | None = None
    is_lone: bool = False
    velocity: Sequence[float] = ()
    trail: list[Step] = field(default_factory=list)
    is_tentative: bool = False

    @property
    def is_stationary(self) -> bool:
        """Whether the object has stayed in one place for `_STATIONARY_SECONDS`, or has never moved."""
        return self.seen - self.rest_time >= _STATIONARY_SECONDS


@dataclass(slots=True)
class Frame:
    """One frame's detections, prepared for matching.

    `step` is the seconds by which the Kalman filters advanced, and `measured` has the boxes as returned by `measure`.
    `scores` has minus infinity for the boxes that show only a part of an object.
    """

    corners: list[list[float]]
    labels: list[int]
    embeddings: Array | None
    time: float
    step: float
    measured: Array
    scores: list[float]


class Tracker:
    """Tracks the objects in one video, giving each an id that stays the same from frame to frame.

    Jobs of releases up to 0.8 use this class as it is, so its results must not change. Others use a subclass.

    Args:
        score_threshold: boxes of at least this score are matched first, and may begin tracks.
        next_id: the first id to assign.
        assumes_nms: whether only boxes of different labels can be duplicates, as in release 0.7.

    Attributes:
        next_id: the next id to assign.
        tracks: the tracks that have not ended.
        filters: their boxes and velocities, in the same order.
        time: the time of the last frame. None before the first.
        intervals: the seconds between the last few frames.
        confirmed: the first box and its time, by id, of each track that got its id from a second box in the last frame.
        had_gap: whether the last frame came after a gap.
        size: the frame's (W, H) in pixels, which the caller sets. Only `ObjectTracker` uses this and the following.
        hidden: the ended tracks whose objects may still return with their ids.
        rejoined: for each id that a new track has taken over in the last frame, whether its object kept its course.
        weak_boxes: the low-score boxes of the last frame that belong to no track.
        sampling: the evidence of objects that move too far between frames.
        trails: from `TentativeTracker`, the id and the earlier boxes of each track that got its id in the last frame.
            The id is 0 for a track that ended below the threshold.
        repeated_seconds: from `TentativeTracker`, for how long the last picture has been repeated. The filters are
            that far behind `time`.
    """

    def __init__(self, score_threshold: float, next_id: int = 1, *, assumes_nms: bool = False) -> None:
        self._assumes_nms = assumes_nms
        self.next_id = next_id
        self.tracks: list[Track] = []
        self.filters = Filters()
        self.time: float | None = None
        self.intervals: deque[float] = deque(maxlen=3)
        self.confirmed: dict[int, tuple[Sequence[float], float]] = {}
        self.had_gap = False
        self.size = (1, 1)
        self.hidden: list[Track] = []
        self.rejoined: dict[int, bool] = {}
        self.weak_boxes: list[list[float]] = []
        self.sampling = SamplingCheck()
        self.trails: list[tuple[int, list[Step]]] = []
        self.repeated_seconds = 0.0
        self._threshold = score_threshold
        self.same = self.apart = 0.0
        """Running means of the cosine distance between embeddings of one object, and of different ones."""

    @property
    def alive(self) -> set[int]:
        """The ids of the tracks that have not ended."""
        return {track.track_id for track in self.tracks}

    def missed_velocities(self) -> dict[int, list[float]]:
        """Return the x and y velocity, by id, of each track that lost its detection in the last frame.

        Velocities are in pixels per second, and exactly zero for stationary objects.
        """
        tracks = enumerate(self.tracks)
        return {track.track_id: self._velocity(row) for row, track in tracks if track.missed == 1 and track.track_id}

    def _velocity(self, row: int) -> list[float]:
        if self.tracks[row].is_stationary:
            return [0.0, 0.0]
        pace = max(min(self.intervals), 1.0)  # the filters treat longer intervals as one second
        return [each / pace for each in self.filters.velocity(row).tolist()]

    def rescale(self, factors: Array) -> None:
        """Scale the tracks after a change of resolution that multiplies x and y by `factors`: (2,)."""
        self.filters.rescale(factors)
        for track in self.tracks:
            track.rest = (np.tile(factors, 2) * track.rest).tolist()

    def update(
        self, boxes: Array, scores: Iterable[float], labels: Iterable[int], time: float, embeddings: Array | None = None
    ) -> list[int]:
        """Match the next frame's detections with tracks.

        Args:
            boxes: (N, 4), x0, y0, x1, y1 in pixels.
            scores: (N,), including low scores down to `LOW_SCORE`.
            labels: (N,), category indices.
            time: the frame's presentation time in seconds.
            embeddings: (N, D), of the boxes' crops.

        Returns:
            The id of each detection's track, from 1; 0 if it belongs to none.
        """
        elapsed, step = self._advance(time)
        corners, values, threshold = boxes.tolist(), list(scores), self._threshold
        if not (values or self.tracks or self.weak_boxes):
            return []
        if not math.isfinite(sum(map(sum, corners))):
            is_finite = np.isfinite(boxes)
            boxes, values = np.where(is_finite, boxes, 0), np.where(is_finite.all(axis=1), values, -1).tolist()
            corners = boxes.tolist()
        if embeddings is not None:
            embeddings = np.nan_to_num(embeddings / np.linalg.norm(embeddings, axis=1, keepdims=True).clip(1e-9))
        frame = Frame(corners, list(labels), embeddings, time, step, measure(boxes, values), values)
        least = min(LOW_SCORE, threshold)
        usable = [place for place, score in enumerate(values) if score >= least]
        duplicates, parts = find_duplicates(frame.corners, frame.labels, values, usable, assumes_nms=self._assumes_nms)
        if duplicates:
            usable = [place for place in usable if place not in duplicates]
        for place in parts:  # a partial box may be a half-hidden neighbor: it can continue a track, but not start one
            values[place] = -np.inf
        high = [place for place in usable if values[place] >= threshold]
        low = [place for place in usable if values[place] < threshold] if len(high) < len(usable) else []
        if embeddings is not None:
            self._note_apart(embeddings[high])
        return self._follow(frame, high, low, is_sparse=elapsed >= _SPARSE_SECONDS)

    def _follow(self, frame: Frame, high: list[int], low: list[int], *, is_sparse: bool) -> list[int]:
        """Continue and begin tracks with the boxes at the indices `high` and `low`. Return each box's track id."""
        ids = [0] * len(frame.corners)
        pairs = self._match(frame, high, low)
        for row, place in pairs.items():
            track = self.tracks[row]
            if not track.track_id:
                self.confirmed[self._assign_id(track)] = track.rest, track.seen
            ids[place] = track.track_id
        self._update_matched(frame, pairs)
        self._keep([track.track_id > 0 for track in self.tracks])  # drop new tracks that got no second box
        for place, track in self._begin(frame, [place for place in high if not ids[place]]).items():
            if is_sparse:
                ids[place] = self._assign_id(track)
        return ids

    def _begin(self, frame: Frame, places: list[int]) -> dict[int, Track]:
        """Begin a track without an id for each box at the indices `places`. Return the tracks by box index."""
        if places:
            self.filters.begin(frame.measured.take(places, axis=1))
        begun = {}
        for place in places:
            track = begun[place] = Track({frame.labels[place]}, frame.time, frame.corners[place], -np.inf)
            track.appearance = None if frame.embeddings is None else frame.embeddings[place]
            self.tracks.append(track)
        return begun

    def hold(self, time: float) -> None:
        """Advance to a frame at `time` seconds on which the detector did not run, because nothing has moved.

        Repeating the last boxes instead would make a single missed or mistaken detection permanent.
        """
        elapsed, _ = self._tick(time)
        for track in self.tracks:
            if track.hits >= _STEADY_HITS:
                track.seen += elapsed
        is_kept = [track.hits >= _STEADY_HITS or time - track.seen <= LOST_SECONDS for track in self.tracks]
        self._end_lost(is_kept, time)

    def _match(self, frame: Frame, high: list[int], low: list[int]) -> dict[int, int]:
        """Match tracks with the high-score boxes, then the low-score ones. Return {track index: box index}."""
        pairs: dict[int, int] = {}
        rows: Sequence[int] = range(len(self.tracks))
        if rows and high:
            pairs = best_pairs(
                self._overlaps(frame, rows, high) if self.had_gap else self._fits(frame, high), rows, high
            )
        if low and len(pairs) < len(rows):
            # Low-score boxes may continue only confirmed tracks that had a box in the previous frame.
            rows = [
                row for row, each in enumerate(self.tracks) if row not in pairs and each.track_id and each.missed == 1
            ]
            if rows:
                pairs |= best_pairs(self._overlaps(frame, rows, low), rows, low)
        return pairs

    def _fits(self, frame: Frame, places: list[int], rows: Sequence[int] | None = None) -> Array:
        """Return a (T, N) matrix of match scores between all tracks, or `rows`, and the boxes at the indices `places`.

        A score is the log-likelihood ratio of the box continuing the track versus being a new object.
        """
        bonus = _NEW_OBJECT + _SPARSE_NEW_OBJECT * min(2 * frame.step, 1)
        tracks = self.tracks if rows is None else [self.tracks[row] for row in rows]
        priors = [(bonus - _MISSED_COST * (track.missed > 1) - 1 / track.hits, track.labels) for track in tracks]
        measured = frame.measured if len(places) == len(frame.labels) else frame.measured.take(places, axis=1)
        fits = self.filters.log_likelihoods(measured, rows)
        labels = [frame.labels[place] for place in places]
        kinds = list(set(labels))
        by_label = [[prior if kind in had else prior - _OTHER_LABEL_COST for prior, had in priors] for kind in kinds]
        fits += np.array(by_label).T.take(list(map(kinds.index, labels)), axis=1)
        if frame.embeddings is not None:
            fits += self._similarities(tracks, frame.embeddings[places])
        return fits

    def _overlaps(self, frame: Frame, rows: Sequence[int], places: list[int]) -> Array:
        """Return the IoU of the tracks `rows` with the boxes `places`, or 0 if it is too low for a match: (T, N)."""
        overlaps, boxes = np.zeros((len(rows), len(places))), [frame.corners[place] for place in places]
        for number, row in enumerate(rows):
            own, labels = self.filters.box(row), self.tracks[row].labels
            for column in touching(own, boxes):
                overlap = iou(own, boxes[column])
                if overlap >= (_MIN_IOU if frame.labels[places[column]] in labels else SAME_OBJECT_IOU):
                    overlaps[number, column] = overlap
        return overlaps

    def _update_matched(self, frame: Frame, pairs: dict[int, int]) -> None:
        """Update each matched track with its box."""
        if not pairs:
            return
        seconds = []
        for row, place in pairs.items():
            track, box = self.tracks[row], frame.corners[place]
            seconds.append(frame.step * track.missed)
            if _has_moved(track.rest, box):
                self._note_move(track, box, frame.time)
            if frame.embeddings is not None:
                self._note_appearance(track, frame.embeddings[place])
            track.labels.add(frame.labels[place])
            track.seen, track.missed = frame.time, 0
            track.hits += 1
        self.filters.update(list(pairs), frame.measured.take(list(pairs.values()), axis=1), seconds)

    def _note_move(self, track: Track, box: list[float], time: float) -> None:
        """Record that the object of `track`, which is not updated yet, has left its rest box."""
        track.rest, track.rest_time = box, time

    def _keep(self, is_kept: list[bool]) -> None:
        if not all(is_kept):
            self.tracks = list(compress(self.tracks, is_kept))
            self.filters.keep(is_kept)

    def _end_lost(self, is_kept: list[bool], time: float) -> None:
        """End the tracks for which `is_kept` is false, because they have had no box for too long at `time`."""
        self._keep(is_kept)

    def _predict(self, step: float) -> None:
        self.filters.predict(step)

    def _tick(self, time: float) -> tuple[float, float]:
        """Record a new frame's time, and set `had_gap`.

        Return the seconds since the previous frame (infinite for the first), and the median of the recent intervals.
        """
        elapsed = np.inf if self.time is None else max(time - self.time, 0.0)
        self.time, self.confirmed, self.rejoined = time, {}, {}
        if elapsed < np.inf:
            self.intervals.append(elapsed)
        self.had_gap = elapsed < np.inf and is_gap(self.intervals)
        return elapsed, _usual_interval(self.intervals)

    def _advance(self, time: float) -> tuple[float, float]:
        """Advance to a frame at `time`: drop lost tracks, and predict the positions of the others.

        Return the seconds since the previous frame, and the time step in seconds for the Kalman filters.
        """
        elapsed, interval = self._tick(time)
        # Users sample frames seconds apart only for slow objects, so the filters treat such an interval as one second.
        step = (min(elapsed, _GAP_INTERVALS * max(interval, 1)) / max(interval, 1)) or 0.04  # timestamps may repeat
        step += self.repeated_seconds
        if self.had_gap:
            self._keep(
                [each.track_id > 0 and each.is_stationary and elapsed <= MAX_GAP_SECONDS for each in self.tracks]
            )
            self.filters.stop()
            for track in self.tracks:
                track.seen, track.rest_time = track.seen + elapsed, track.rest_time + elapsed
        elif self.tracks:
            is_kept = [track.missed < LOST_FRAMES or time - track.seen <= LOST_SECONDS for track in self.tracks]
            self._end_lost(is_kept, time)
            self._predict(step)
        for track in self.tracks:
            track.missed += 1
        return elapsed, step

    def _assign_id(self, track: Track) -> int:
        track.track_id = self.next_id
        self.next_id += 1
        return track.track_id

    def _note_apart(self, embeddings: Array) -> None:
        if (count := len(embeddings)) > 1:
            distance = 1 - float(np.square(embeddings.sum(axis=0)).sum() - count) / (count * (count - 1))
            self.apart += (0.1 if self.apart else 1) * (distance - self.apart)

    def _note_appearance(self, track: Track, embedding: Array) -> None:
        if track.appearance is not None:
            self.same += (0.05 if self.same else 1) * (1 - float(track.appearance @ embedding) - self.same)
            embedding = 0.8 * track.appearance + 0.2 * embedding
        track.appearance = embedding / max(float(np.linalg.norm(embedding)), 1e-9)

    def _similarities(self, tracks: list[Track], embeddings: Array) -> Array:
        """Return the appearance term of the matching score: (T, N).

        Distances between embeddings vary by model, so they are normalized by the running means `same` and `apart`.
        """
        evidence = np.zeros((len(tracks), len(embeddings)))
        if self.apart > self.same:
            middle, scale = (self.apart + self.same) / 2, max(self.apart - self.same, self.same, 0.01) / 2
            for row, track in zip(evidence, tracks, strict=True):
                if track.appearance is not None:
                    row[:] = _APPEARANCE_COST * np.clip((middle - 1 + embeddings @ track.appearance) / scale, -1, 1)
        return evidence


def is_gap(intervals: Sequence[float]) -> bool:
    """Return whether the last of the seconds between recent frames is a gap in the video."""
    return intervals[-1] > LOST_SECONDS and intervals[-1] > _GAP_INTERVALS * _usual_interval(intervals)


def _usual_interval(intervals: Sequence[float]) -> float:
    return sorted(intervals)[(len(intervals) - 1) // 2] if intervals else 0.0


def _has_moved(before: list[float], after: list[float]) -> bool:
    """Return whether a box's center has moved by more than a third of its width or height."""
    x0, y0, x1, y1 = before
    u0, v0, u1, v1 = after
    return abs(u0 + u1 - x0 - x1) * 0.5 > (x1 - x0) / 3.0 or abs(v0 + v1 - y0 - y1) * 0.5 > (y1 - y0) / 3.0


def best_pairs(fits: Array, tracks: Sequence[int], places: Sequence[int]) -> dict[int, int]:
    """Match `tracks` (the rows of `fits`) with boxes `places` (its columns) so that the sum of `fits` is highest.

    Return {track index: box index}. Pairs with a fit of 0 or less are never matched.
    """
    rows, columns = _solver()(np.fmax(fits, 0.0), maximize=True)
    found = zip(rows.tolist(), columns.tolist(), strict=True)
    return {tracks[row]: places[column] for row, column in found if fits.item(row, column) > 0.0}


@cache
def _solver() -> Callable[..., tuple[Indices, Indices]]:
    # Imported lazily, because it would add a second to every worker's startup.
    from scipy.optimize import linear_sum_assignment

    solver: Callable[..., tuple[Indices, Indices]] = linear_sum_assignment
    return solver
