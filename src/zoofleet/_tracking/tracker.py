"""Matches each frame's boxes with tracks.

Boxes of high score go to the tracks that explain them best, by motion, category and appearance. As in ByteTrack (Zhang
et al., ECCV 2022), the remaining tracks then take overlapping boxes of low score, which are often half-hidden objects.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from zoofleet._tracking.motion import Array, Motion, boxes_of, iou, log_likelihoods, measure, predict, update

__all__ = ["LOW_SCORE", "Track", "Tracker"]

_Indices: TypeAlias = npt.NDArray[np.int64]

LOW_SCORE: Final = 0.1
"""Minimum score of a box that continues a track."""

_NEW_OBJECT: Final = 10.0
_SPARSE_NEW_OBJECT: Final = 2.5
"""The cost, as a negative log-likelihood, above which a box is a new object. Sparse frames add the second value."""

_MISSED_COST: Final = 2.0
_OTHER_LABEL_COST: Final = 4.0
_APPEARANCE_COST: Final = 4.0
"""The costs of a track that the last frame missed, of a label that it never had, and the most for its appearance."""

_MIN_IOU: Final = 0.5
"""Minimum overlap with a track for a box that is matched by overlap alone."""

_SAME_OBJECT_IOU: Final = 0.75
"""Boxes with different labels that overlap this much are one object."""

_LOST_SECONDS: Final = 2.0
_LOST_FRAMES: Final = 2
"""A track ends when it has had no box for this long and has been missed in this many frames."""

_GAP_INTERVALS: Final = 4
"""A pause of this many frame intervals and of `_LOST_SECONDS` is a gap, which only stationary objects survive."""

_STATIONARY_SECONDS: Final = 2.0
_MAX_GAP_SECONDS: Final = 600.0
"""An object is stationary after this long in one place. After a longer gap, another one may be in that place."""

_STEADY_HITS: Final = 3
"""A track with this many boxes lasts while nothing moves. One with fewer may be the detector's mistake."""

_SPARSE_SECONDS: Final = 0.25
"""With frames this far apart, a new object gets an id at once."""


@dataclass(eq=False, slots=True)
class Track:
    """An object that was seen. Times are in seconds.

    Attributes:
        motion: its box and velocity.
        labels: the labels that it has had.
        seen: the time of its last box.
        rest: (4,): the box where it last came to rest, or began.
        rest_time: when it did; minus infinity if it has never moved.
        track_id: its id, 0 until it is confirmed.
        missed: frames since its last box.
        hits: the number of its boxes.
        appearance: the running mean of its embeddings, of length 1. None without embeddings.
    """

    motion: Motion
    labels: set[int]
    seen: float
    rest: Array
    rest_time: float
    track_id: int = 0
    missed: int = 0
    hits: int = 1
    appearance: Array | None = None


class Tracker:
    """Gives the objects of one video ids that stay from frame to frame.

    Args:
        score_threshold: boxes of at least this score are matched first, and may begin tracks.
        next_id: the first id to assign.

    Attributes:
        next_id: the next id to assign.
        tracks: the tracks that have not ended.
        time: the time of the last frame. None before the first.
        intervals: the seconds between the last few frames.
        confirmed: the box and time at which each track began that the last frame confirmed, by id.
        had_gap: whether the last frame came after a gap.
    """

    def __init__(self, score_threshold: float, next_id: int = 1) -> None:
        self.next_id = next_id
        self.tracks: list[Track] = []
        self.time: float | None = None
        self.intervals: deque[float] = deque(maxlen=3)
        self.confirmed: dict[int, tuple[Array, float]] = {}
        self.had_gap = False
        self._threshold = score_threshold
        self.same = self.apart = 0.0
        """Running means of the cosine distance between embeddings of one object, and of different ones."""

    @property
    def alive(self) -> set[int]:
        """The ids of the tracks that have not ended."""
        return {track.track_id for track in self.tracks}

    def rescale(self, factors: Array) -> None:
        """Follow a change of resolution that multiplies x and y by `factors`: (2,)."""
        for track in self.tracks:
            track.motion.rescale(factors)
            track.rest = track.rest * np.tile(factors, 2)

    def update(
        self, boxes: Array, scores: Array, labels: _Indices, time: float, embeddings: Array | None = None
    ) -> list[int]:
        """Take the next frame's detections.

        Args:
            boxes: (N, 4), x0, y0, x1, y1 in pixels.
            scores: (N,), those down to `LOW_SCORE`.
            labels: (N,), category indices.
            time: the frame's presentation time in seconds.
            embeddings: (N, D), of the boxes' crops.

        Returns:
            The id of each detection's track, from 1; 0 if it belongs to none.
        """
        elapsed, step = self._advance(time)
        usable = np.isfinite(boxes).all(axis=1) & (scores >= min(LOW_SCORE, self._threshold))
        boxes = np.where(np.isfinite(boxes), boxes, 0)
        usable[usable] = ~_duplicates(boxes[usable], scores[usable], labels[usable])
        high = np.flatnonzero(usable & (scores >= self._threshold))
        low = np.flatnonzero(usable & (scores < self._threshold))
        measured, ids = measure(boxes), [0] * len(scores)
        if embeddings is not None:
            embeddings = np.nan_to_num(embeddings / np.linalg.norm(embeddings, axis=1, keepdims=True).clip(1e-9))
            self._note_apart(embeddings[high])

        corners, kinds = boxes.tolist(), labels.tolist()
        taken: list[tuple[Motion, int, float]] = []

        def take(track: Track, place: int) -> None:
            if not track.track_id:
                self.confirmed[self._assign_id(track)] = track.rest, track.seen
            taken.append((track.motion, place, step * track.missed))
            if _has_moved(track.rest.tolist(), corners[place]):
                track.rest, track.rest_time = boxes[place], time
            if embeddings is not None:
                self._note_appearance(track, embeddings[place])
            track.labels.add(kinds[place])
            track.seen, track.missed, track.hits, ids[place] = time, 0, track.hits + 1, track.track_id

        def match(tracks: list[Track], places: _Indices, *, by_overlap: bool) -> _Indices:
            """Give boxes to tracks, and return the places of the remaining boxes."""
            if not tracks or not len(places):
                return places
            is_new = _lacks_labels(tracks, labels[places].tolist())
            if by_overlap:
                overlaps = iou(boxes_of([track.motion for track in tracks]), boxes[places])
                fits = np.where(overlaps >= np.where(is_new, _SAME_OBJECT_IOU, _MIN_IOU), overlaps, 0)
            else:
                fits = log_likelihoods([track.motion for track in tracks], measured[places], scores[places])
                fits += _NEW_OBJECT + _SPARSE_NEW_OBJECT * min(2 * step, 1) - _OTHER_LABEL_COST * is_new
                fits -= np.array([_MISSED_COST * (track.missed > 1) + 1 / track.hits for track in tracks])[:, None]
                if embeddings is not None:
                    fits += self._similarities(tracks, embeddings[places])
            left = dict(enumerate(places.tolist()))
            for row, column in _pairs(fits):
                take(tracks[row], left.pop(column))
            return np.array(list(left.values()), np.int64)

        high = match(self.tracks, high, by_overlap=self.had_gap)
        # A track that an earlier frame missed comes back only with a box of high score.
        match([track for track in self.tracks if track.track_id and track.missed == 1], low, by_overlap=True)
        if taken:
            motions, places, seconds = zip(*taken, strict=True)
            update(motions, measured.take(places, axis=0), scores.take(places), seconds)
        self.tracks = [track for track in self.tracks if track.track_id]  # what was seen once was a mistake
        for place in high:
            track = Track(
                Motion.begin(measured[place], scores[place]), {int(labels[place])}, time, boxes[place], -np.inf
            )
            track.appearance = None if embeddings is None else embeddings[place]
            if elapsed >= _SPARSE_SECONDS:
                ids[place] = self._assign_id(track)
            self.tracks.append(track)
        return ids

    def hold(self, time: float) -> None:
        """Take a frame at `time` seconds in which nothing has moved, and on which the detector did not run.

        Repeating the last boxes instead would make a single missed or mistaken detection permanent.
        """
        elapsed, _ = self._tick(time)
        for track in self.tracks:
            if track.hits >= _STEADY_HITS:
                track.seen += elapsed
        self.tracks = [each for each in self.tracks if each.hits >= _STEADY_HITS or time - each.seen <= _LOST_SECONDS]

    def _tick(self, time: float) -> tuple[float, float]:
        """Note a frame's time. Return the seconds since the last frame, and the usual seconds between frames."""
        elapsed = np.inf if self.time is None else max(time - self.time, 0.0)
        self.time, self.confirmed = time, {}
        if elapsed < np.inf:
            self.intervals.append(elapsed)
        interval = sorted(self.intervals)[(len(self.intervals) - 1) // 2] if self.intervals else 0.0
        self.had_gap = np.inf > elapsed > max(_LOST_SECONDS, _GAP_INTERVALS * interval)
        return elapsed, interval

    def _advance(self, time: float) -> tuple[float, float]:
        """End and predict tracks. Return the seconds since the last frame, and those by which the filters advanced."""
        elapsed, interval = self._tick(time)
        # Frames that are seconds apart only make sense for slow objects, so they count as one second apart.
        step = (min(elapsed, _GAP_INTERVALS * max(interval, 1)) / max(interval, 1)) or 0.04  # timestamps may repeat
        if self.had_gap:
            self.tracks = [
                track
                for track in self.tracks
                if track.track_id
                and elapsed <= _MAX_GAP_SECONDS
                and track.seen - track.rest_time >= _STATIONARY_SECONDS
            ]
            for track in self.tracks:
                track.motion.state[1] = 0
                track.seen, track.rest_time = track.seen + elapsed, track.rest_time + elapsed
        else:
            self.tracks = [
                track for track in self.tracks if time - track.seen <= _LOST_SECONDS or track.missed < _LOST_FRAMES
            ]
        predict([track.motion for track in self.tracks], 0.0 if self.had_gap else step)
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
        """Return the evidence that boxes look like tracks: (T, N). Each model has its own scale, which is measured."""
        evidence = np.zeros((len(tracks), len(embeddings)))
        if self.apart > self.same:
            middle, scale = (self.apart + self.same) / 2, max(self.apart - self.same, self.same, 0.01) / 2
            for row, track in zip(evidence, tracks, strict=True):
                if track.appearance is not None:
                    row[:] = _APPEARANCE_COST * np.clip((middle - 1 + embeddings @ track.appearance) / scale, -1, 1)
        return evidence


def _lacks_labels(tracks: list[Track], labels: list[int]) -> npt.NDArray[np.bool_]:
    """Return which tracks have never had which labels: (T, N)."""
    rows = {label: row for row, label in enumerate(set(labels))}
    lacks = np.array([[label not in track.labels for track in tracks] for label in rows])
    return lacks.take([rows[label] for label in labels], axis=0).T


def _has_moved(before: list[float], after: list[float]) -> bool:
    """Return whether a box's center has moved by more than a third of its width or height."""
    (x0, y0, x1, y1), (u0, v0, u1, v1) = before, after
    return abs(u0 + u1 - x0 - x1) / 2 > (x1 - x0) / 3 or abs(v0 + v1 - y0 - y1) / 2 > (y1 - y0) / 3


def _duplicates(boxes: Array, scores: Array, labels: _Indices) -> npt.NDArray[np.bool_]:
    """Return which boxes coincide with a better one of another label: (N,)."""
    is_duplicate = np.zeros(len(scores), bool)
    if len(set(labels.tolist())) > 1:
        coincide = (iou(boxes, boxes) >= _SAME_OBJECT_IOU) & (labels[:, None] != labels) & (scores[:, None] >= scores)
        for place in sorted(np.flatnonzero(coincide.any(axis=1)).tolist(), key=lambda place: -scores[place]):
            if not is_duplicate[place]:
                is_duplicate |= coincide[place]
    return is_duplicate


def _pairs(fits: Array) -> list[tuple[int, int]]:
    """Return the tracks (rows) and boxes (columns) that fit best in all. A fit of 0 or less excludes a pair."""
    # Imported here: it takes a second, which each worker's start would pay.
    from scipy.optimize import linear_sum_assignment

    rows, columns = linear_sum_assignment(np.where(fits > 0, fits, 0), maximize=True)
    is_pair = fits[rows, columns] > 0
    return list(zip(rows[is_pair].tolist(), columns[is_pair].tolist(), strict=True))
