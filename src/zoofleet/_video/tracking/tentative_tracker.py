"""Extends the tracker so that the score threshold applies to a whole track, not to its first box.

Weak boxes that belong to no object form *tentative* tracks, which have no id and are not in the results. A tentative
track keeps a trail of its boxes. Once one box reaches the threshold, the track gets an id, and its trail is counted.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import numpy as np

from zoofleet._video.tracking.geometry import center_of, covered_share, exit_point, iou, sides_of, touching
from zoofleet._video.tracking.motion import Array
from zoofleet._video.tracking.object_tracker import TAKEN_SHARE, ObjectTracker
from zoofleet._video.tracking.objects import SPLIT_SECONDS
from zoofleet._video.tracking.rejoining import lags, slow_progress
from zoofleet._video.tracking.repeated_frames import RepeatedFrames
from zoofleet._video.tracking.tracker import LOST_FRAMES, Frame, Step, Track, best_pairs

__all__ = ["TentativeTracker"]

_MAX_WEAK_BOXES: Final = 32
"""Maximum weak boxes of a frame that take part in tentative tracks. The best ones are taken."""

_PATIENCE_SECONDS: Final = 0.5
"""A tentative track ends once it has had no box for this long, and has been missed in two frames. So does the
track of an object that was leaving the frame."""

_BLINK_SECONDS: Final = 0.25
"""For this long after its last box, a track takes a weak box in its predicted place, even behind a neighbor."""

_REPEAT_IOU: Final = 0.5
"""The IoU with its last box above which a track keeps its id in a repeated picture."""

_TRAIL_SECONDS: Final = 30.0
"""The maximum age of a trail's boxes, which bounds the delay of events. A full trail loses its older half."""

_STEP_SHARE: Final = 0.1
_STEP_SECONDS: Final = 1.0
"""A trail gains a box if the object has moved by `_STEP_SHARE` of its shorter side, or after `_STEP_SECONDS`."""

_CREDIBLE_STEPS: Final = 3
"""A trail that never reached the threshold is reported if it has this many boxes, and is longer than its object."""


class TentativeTracker(ObjectTracker):
    """An `ObjectTracker` that also follows weak boxes, and does not join objects that move against each other.

    Attributes:
        repeats: recognizes the frames that repeat a picture.
    """

    def __init__(self, score_threshold: float, next_id: int = 1) -> None:
        super().__init__(score_threshold, next_id)
        self.repeats = RepeatedFrames(score_threshold)

    def update(
        self, boxes: Array, scores: Iterable[float], labels: Iterable[int], time: float, embeddings: Array | None = None
    ) -> list[int]:
        """As `Tracker.update`, but a frame that repeats the last picture leaves the tracks as they are."""
        corners, scores = boxes.tolist(), list(scores)
        if not self.repeats.is_repeat(corners, scores, time):
            ids = super().update(boxes, scores, labels, time, embeddings)
            self.repeated_seconds = 0.0
            return ids
        self.repeated_seconds += self._tick(time)[0]
        visible = [track for track in self.tracks if track.track_id and not track.missed]
        fits = np.array([[iou(track.box, box) - _REPEAT_IOU for track in visible] for box in corners])
        pairs = best_pairs(fits, range(len(corners)), [track.track_id for track in visible])
        return [pairs.get(place, 0) for place in range(len(corners))]

    def rescale(self, factors: Array) -> None:
        """Scale the tracks after a change of resolution that multiplies x and y by `factors`: (2,)."""
        super().rescale(factors)
        for track in self.tracks:
            track.trail = [each._replace(box=(factors[[0, 1, 0, 1]] * each.box).tolist()) for each in track.trail]

    def faint_trails(self) -> list[list[Step]]:
        """Return the trails that would be reported as too faint if the video ended now."""
        return [track.trail for track in self.tracks if track.is_tentative and _is_credible(track.trail)]

    def _tick(self, time: float) -> tuple[float, float]:
        self.trails = []
        return super()._tick(time)

    def _keep(self, is_kept: list[bool]) -> None:
        """Also report the tentative tracks that end."""
        if not all(is_kept):
            for track, kept in zip(self.tracks, is_kept, strict=True):
                if not kept and track.is_tentative and _is_credible(track.trail):
                    self.trails.append((0, track.trail))
            super()._keep(is_kept)

    def _end_lost(self, is_kept: list[bool], time: float) -> None:
        """Also end the tracks whose objects have left the frame, so that they do not continue with a newcomer."""
        for row, track in enumerate(self.tracks):
            if track.missed and time - track.seen > _PATIENCE_SECONDS:
                is_kept[row] &= exit_point(track.box, self._velocity(row), self.size, is_centered=True) is None
        super()._end_lost(is_kept, time)

    def _mismatch(self, new: Track, hidden: Track, interval: float) -> float:
        """Prefer the track from which `_match_all` has withheld the box to an object that was lost elsewhere."""
        mismatch = super()._mismatch(new, hidden, interval)
        if mismatch < 1 and new.origin and hidden in self.tracks and _has_paused(hidden, *new.origin, hidden.velocity):
            return 0.0
        return mismatch

    def _progress(self, new: Track, hidden: Track) -> float:
        interval = min(self.intervals, default=0.0) + self.repeated_seconds
        return min(super()._progress(new, hidden), slow_progress(new, hidden, interval))

    def _note_move(self, track: Track, box: list[float], time: float) -> None:
        if track.is_tentative:  # false boxes must not decide the sampling check
            track.rest, track.rest_time = box, time
        else:
            super()._note_move(track, box, time)

    def _follow(self, frame: Frame, high: list[int], low: list[int], *, is_sparse: bool) -> list[int]:
        pairs, weak = self._match_all(frame, high, low)
        tracks, found, ids = self.tracks, {}, [0] * len(frame.corners)
        self._update_matched(frame, pairs)
        for row, place in pairs.items():
            track = found[place] = tracks[row]
            track.box, track.is_lone, ids[place] = frame.corners[place], False, track.track_id
        new = [place for place in high if place not in found]
        if len(pairs) < len(tracks):
            self._note_lone_boxes(frame, new, low)
            self._keep([track.track_id > 0 or not track.missed or _may_return(track, frame.time) for track in tracks])
        if new := new + [place for place in weak if place not in found]:
            for place, track in self._begin(frame, new).items():
                found[place], track.is_tentative = track, True
        if unnamed := {place: track for place, track in found.items() if not track.track_id}:
            for place, track in unnamed.items():
                self._extend_trail(track, Step(frame.time, frame.scores[place], track.box))
            if ready := [each for each in unnamed.values() if self._is_ready(each, is_sparse=is_sparse)]:
                self._identify(ready, found.values())
            for place, track in unnamed.items():
                ids[place] = track.track_id
        return ids

    def _is_ready(self, track: Track, *, is_sparse: bool) -> bool:
        """Return whether a track has enough evidence for an id."""
        if track.is_tentative:
            return False
        first, last = track.trail[0], track.trail[-1]
        if track.hits == 2 and min(first.score, last.score) < self._threshold:
            return bool(touching(first.box, [last.box]))  # two false detections must not make a crossing
        return is_sparse or track.hits > 1

    def _match_all(self, frame: Frame, high: list[int], low: list[int]) -> tuple[dict[int, int], list[int]]:
        """Return {track index: box index}, and the weak boxes that no object explains."""
        pairs = self._match(frame, high, low)
        for row in [row for row in pairs if self.tracks[row].missed > LOST_FRAMES]:
            # Such a box begins a track, which gets the id back unless it moves the opposite way.
            if _has_paused(self.tracks[row], frame.corners[pairs[row]], frame.time, self._velocity(row)):
                del pairs[row]
        if low and not self.had_gap:
            self._match_lost(frame, pairs, low)
        weak = _separate_boxes(frame, {*high, *pairs.values()}, low) if low else []
        if weak and not self.had_gap:
            self._match_unnamed(frame, pairs, high + weak)
        if len(pairs) < len(self.tracks) and not self.had_gap:
            self._match_jumps(frame, pairs, high + weak)
        return pairs, weak

    def _match_lost(self, frame: Frame, pairs: dict[int, int], low: list[int]) -> None:
        """Add to `pairs` the unmatched tracks with ids that one of the weak boxes `low` continues."""
        lost = {row: track for row, track in enumerate(self.tracks) if track.track_id and row not in pairs}
        if rows := [row for row, each in lost.items() if each.missed > 1 and frame.time - each.seen <= _BLINK_SECONDS]:
            places = sorted(set(low).difference(pairs.values()))
            pairs |= best_pairs(self._overlaps(frame, rows, places), rows, places)
        if lost:
            self._match_weak(frame, pairs, low)

    def _match_unnamed(self, frame: Frame, pairs: dict[int, int], places: list[int]) -> None:
        """Match the tracks without ids again, with the boxes `places` of any score.

        Their motion is still uncertain. If high scores came first, a track whose own box is weak would take the box of
        the next object, and could cross a line the wrong way.
        """
        if rows := [row for row, track in enumerate(self.tracks) if not track.track_id]:
            for row in rows:
                pairs.pop(row, None)
            places = sorted(set(places).difference(pairs.values()))
            pairs |= best_pairs(self._fits(frame, places, rows), rows, places)

    def _may_jump(self, track: Track, score: float) -> bool:
        """Also allow jumps from and to a weak box. The track then needs a third box on the same course."""
        is_weak = not track.track_id and (track.is_tentative or score < self._threshold)
        return is_weak or super()._may_jump(track, score)

    def _extend_trail(self, track: Track, step: Step) -> None:
        trail = track.trail
        track.is_tentative &= step.score < self._threshold
        if not trail or not track.is_tentative or _is_apart(trail[-1], step):
            trail.append(step)
        elif step.score > trail[-1].score:
            trail[-1] = trail[-1]._replace(score=step.score)
        if step.time - trail[0].time > _TRAIL_SECONDS:
            start = next(at for at, each in enumerate(trail) if step.time - each.time <= _TRAIL_SECONDS / 2)
            if track.is_tentative and _is_credible(trail[: start + 1]):
                self.trails.append((0, trail[: start + 1]))
            del trail[:start]
            track.origin = trail[0].box, trail[0].time

    def _note_earlier_boxes(self, track: Track, since: float) -> None:
        # A track from the checkpoint of an earlier release has only its origin.
        if track.origin and track.origin[1] < track.trail[0].time:
            track.trail.insert(0, Step(track.origin[1], self._threshold, track.origin[0]))
        if earlier := [each for each in track.trail if since < each.time < track.seen]:
            self.trails.append((track.track_id, earlier))
        track.trail = []


def _separate_boxes(frame: Frame, taken: Collection[int], low: list[int]) -> list[int]:
    """Return the best boxes of `low` that show neither the object of a box in `taken` nor that of a better box."""
    boxes, separate = [frame.corners[place] for place in taken], []
    free = [place for place in low if place not in taken and frame.scores[place] > 0]
    for place in sorted(free, key=frame.scores.__getitem__, reverse=True)[:_MAX_WEAK_BOXES]:
        box = frame.corners[place]
        if all(covered_share(box, boxes[at]) < TAKEN_SHARE for at in touching(box, boxes)):
            boxes.append(box)
            separate.append(place)
    return sorted(separate)


def _has_paused(track: Track, box: Sequence[float], time: float, velocity: Sequence[float]) -> bool:
    """Return whether `box` appears at `time` about where a moving object was lost a while ago."""
    return time - track.seen > SPLIT_SECONDS and lags(track.box, box, velocity)


def _may_return(track: Track, time: float) -> bool:
    """Return whether a track without an id, which has no box at `time`, is kept."""
    if track.hits == 1:
        return track.is_tentative and track.missed == 1
    return track.is_tentative and (track.missed == 1 or time - track.seen <= _PATIENCE_SECONDS)


def _is_apart(last: Step, step: Step) -> bool:
    distance = math.dist(center_of(last.box), center_of(step.box))
    return step.time - last.time >= _STEP_SECONDS or distance >= _STEP_SHARE * min(sides_of(step.box))


def _is_credible(trail: Sequence[Step]) -> bool:
    if len(trail) < _CREDIBLE_STEPS:
        return False
    start, side = center_of(trail[0].box), min(sides_of(trail[0].box))
    return any(math.dist(start, center_of(each.box)) > side for each in reversed(trail))
