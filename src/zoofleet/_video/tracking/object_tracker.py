"""Extends the tracker so that an id belongs to an object, even if the object is fast, faint or briefly hidden.

The Kalman filter's matches come first. The remaining tracks and boxes get a second chance under the looser rules of
`rejoining`. A new track that appears where a hidden object is expected takes that object's id.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

import numpy as np

from zoofleet._video.tracking.geometry import covered_share, iou, leaves_frame, touching
from zoofleet._video.tracking.motion import Array
from zoofleet._video.tracking.objects import HIDDEN_SECONDS
from zoofleet._video.tracking.rejoining import is_on_course, jump_mismatch, jump_window, progress, rejoin_mismatch
from zoofleet._video.tracking.tracker import MAX_GAP_SECONDS, Frame, Track, Tracker, best_pairs

__all__ = ["TAKEN_SHARE", "ObjectTracker"]

_RECENT_FRAMES: Final = 2
"""A track gets a second chance only if it had a box in this many previous frames."""

_JUMP_SECONDS: Final = 0.06
"""If frames are fewer seconds apart, the Kalman filter follows even fast objects, and a jump is a false detection."""

_OTHER_LABEL_MISMATCH: Final = 1.5
"""The factor on the mismatch of a jump to a box whose label the track has never had."""

_WEAK_COST: Final = 3.0
"""The additional matching cost at which a low-score box may continue a track by motion instead of overlap."""

TAKEN_SHARE: Final = 0.5
"""A low-score box that shares this much of its area with a matched box is another detection of the same object."""

_MAX_WEAK_BOXES: Final = 16
_ORIGIN_IOU: Final = 0.3
"""The best `_MAX_WEAK_BOXES` unmatched low-score boxes are kept for one frame. A new track begins at one of them if
their IoU is at least `_ORIGIN_IOU`, because the object may have crossed a line just before its score rose."""

_COVERED_SHARE: Final = 0.3
_WAIT_SECONDS: Final = 0.5
_MAX_WAIT_INTERVAL: Final = 2.0
"""A new track that shares `_COVERED_SHARE` of its box with another track is often a brief second detection of that
object, so it waits about `_WAIT_SECONDS` for an id. It does not wait if frames are `_MAX_WAIT_INTERVAL` seconds apart,
because a real object may then have only one box."""

_CONFIDENT_MARGIN: Final = 0.2
_BRIEF_HITS: Final = 2
"""A single box is taken for a fast object, rather than a false detection, if its score exceeds the threshold by
`_CONFIDENT_MARGIN` or by half of the way to 1, and it touches no track with more than `_BRIEF_HITS` boxes."""


class ObjectTracker(Tracker):
    """A `Tracker` that rejoins hidden objects, follows fast ones, and checks the sampling rate.

    Jobs of release 0.9 use this class as it is, so its results must not change.
    """

    def rescale(self, factors: Array) -> None:
        """Scale the tracks after a change of resolution that multiplies x and y by `factors`: (2,)."""
        super().rescale(factors)
        corners, self.weak_boxes = np.tile(factors, 2), []
        for track in (*self.tracks, *self.hidden):
            track.box = (corners * track.box).tolist()
            if track.origin:
                track.origin = (corners * track.origin[0]).tolist(), track.origin[1]
        for track in self.hidden:
            track.velocity = (factors * track.velocity).tolist()

    @property
    def _picture_seconds(self) -> float:
        """The seconds since the previous frame that was not a repeat."""
        return self.intervals[-1] + self.repeated_seconds

    def _tick(self, time: float) -> tuple[float, float]:
        """Also forget the hidden objects that can no longer return. Only stationary ones are awaited across a gap."""
        elapsed, interval = super()._tick(time)
        if self.had_gap:
            self.weak_boxes = []
            self.hidden = [track for track in self.hidden if elapsed <= MAX_GAP_SECONDS and not any(track.velocity)]
            for track in self.hidden:
                track.seen = time
        elif self.hidden:
            self.hidden = [track for track in self.hidden if time - track.seen <= HIDDEN_SECONDS]
        return elapsed, interval

    def _end_lost(self, is_kept: list[bool], time: float) -> None:
        """Also keep the ending tracks as hidden, if their objects may return."""
        if not all(is_kept):
            ending = filter(None, (self._awaited(row) for row, kept in enumerate(is_kept) if not kept))
            self.hidden += [track for track in ending if time - track.seen <= HIDDEN_SECONDS]
            self._keep(is_kept)

    def _predict(self, step: float) -> None:
        self.filters.predict_in_perspective(round(step, 6))  # equal steps share a cached matrix

    def _note_move(self, track: Track, box: list[float], time: float) -> None:
        """Also pass the move to the sampling check."""
        track.rest, track.rest_time = box, time
        if not self.had_gap:
            self.sampling.add_move(track.box, box, track.missed, self._picture_seconds, self.size)

    def _is_confident(self, score: float) -> bool:
        return score >= min(self._threshold + _CONFIDENT_MARGIN, (self._threshold + 1) / 2)

    def _awaited(self, row: int) -> Track | None:
        """Set the velocity of the unmatched track at index `row`. Return the track if a new one may take its id."""
        track = self.tracks[row]
        track.velocity = self._velocity(row)
        return track if track.track_id and not leaves_frame(track.box, track.velocity, self.size) else None

    def _follow(self, frame: Frame, high: list[int], low: list[int], *, is_sparse: bool) -> list[int]:
        pairs = self._match(frame, high, low)
        if len(pairs) < len(self.tracks) and len(pairs) < len(high) + len(low) and not self.had_gap:
            self._match_jumps(frame, pairs, high)
            self._match_weak(frame, pairs, low)
        tracks, found, ids = self.tracks, {}, [0] * len(frame.corners)
        self._update_matched(frame, pairs)
        for row, place in pairs.items():
            track = found[place] = tracks[row]
            track.box, track.is_lone, ids[place] = frame.corners[place], False, track.track_id
        new = [place for place in high if place not in found]
        if len(pairs) < len(tracks):
            self._note_lone_boxes(frame, new, low)
            self._keep([track.track_id > 0 or not track.missed for track in tracks])
        if new:
            found |= self._begin(frame, new)
        if low or self.weak_boxes:
            weak = [frame.corners[place] for place in low if place not in found and frame.scores[place] > 0]
            self.weak_boxes = weak[:_MAX_WEAK_BOXES]
        if unnamed := [track for track in found.values() if not track.track_id and (is_sparse or track.hits > 1)]:
            self._identify(unnamed, found.values())
            for place, track in found.items():
                ids[place] = track.track_id
        return ids

    def _match_jumps(self, frame: Frame, pairs: dict[int, int], high: list[int]) -> None:
        """Add to `pairs` the tracks whose objects have jumped to one of the boxes `high`."""
        if frame.step < _JUMP_SECONDS or not (near := self._candidates(frame, pairs, high)):
            return
        places = sorted(set().union(*near.values()))
        fits = np.zeros((len(near), len(places)))
        for number, (row, own) in enumerate(near.items()):
            track = self.tracks[row]
            seconds = frame.step * track.missed
            velocity = self.filters.measured_velocity(row)
            for place in own:
                if not (velocity or self._may_jump(track, frame.scores[place])):
                    continue  # two false detections must not make a crossing
                mismatch = jump_mismatch(track.box, frame.corners[place], velocity, seconds, self.size)
                factor = 1 if frame.labels[place] in track.labels else _OTHER_LABEL_MISMATCH
                fits[number, places.index(place)] = 1 - factor * mismatch
        pairs |= best_pairs(fits, list(near), places)

    def _may_jump(self, track: Track, score: float) -> bool:
        """Return whether a track with a single box may jump to a box with `score`."""
        return track.is_lone or self._is_confident(score)

    def _match_weak(self, frame: Frame, pairs: dict[int, int], low: list[int]) -> None:
        """Add to `pairs` the tracks with ids whose motion leads to one of the low-score boxes `low`."""
        near = self._candidates(frame, pairs, [place for place in low if frame.scores[place] > 0])
        if not (rows := [row for row in near if self.tracks[row].track_id and self.tracks[row].hits > 1]):
            return
        places = sorted(set().union(*map(near.__getitem__, rows)))
        fits = self._fits(frame, places, rows) - _WEAK_COST
        for column in (fits.max(axis=0) > 0).nonzero()[0].tolist():
            box = frame.corners[places[column]]
            if any(covered_share(box, frame.corners[place]) >= TAKEN_SHARE for place in pairs.values()):
                fits[:, column] = 0
        pairs |= best_pairs(fits, rows, places)

    def _candidates(self, frame: Frame, pairs: dict[int, int], places: list[int]) -> dict[int, list[int]]:
        """Return, for each recent track that is not in `pairs`, the unmatched boxes of `places` within its reach."""
        taken, near = set(pairs.values()), {}
        if places := [place for place in places if place not in taken]:
            boxes = [frame.corners[place] for place in places]
            for row, track in enumerate(self.tracks):
                if row not in pairs and track.missed <= _RECENT_FRAMES:
                    window = jump_window(track.box, self.filters.measured_velocity(row), frame.step * track.missed)
                    if own := touching(window, boxes):
                        near[row] = [places[at] for at in own]
        return near

    def _note_lone_boxes(self, frame: Frame, new: list[int], low: list[int]) -> None:
        """Pass each confident box of the previous frame that continued no track, and has no successor, to the check."""
        for track in self.tracks:
            if track.is_lone:
                track.is_lone = False
                if not (self.had_gap or any(iou(track.box, frame.corners[place]) >= _ORIGIN_IOU for place in low)):
                    boxes = [frame.corners[place] for place in new if frame.labels[place] in track.labels]
                    self.sampling.add_lone_box(track.box, boxes, self._picture_seconds, self.size)

    def _begin(self, frame: Frame, places: list[int]) -> dict[int, Track]:
        earlier = [track.box for track in self.tracks if track.hits > _BRIEF_HITS]
        begun = super()._begin(frame, places)
        for place, track in begun.items():
            box = track.box = track.rest
            near = [self.weak_boxes[at] for at in touching(box, self.weak_boxes)]
            overlap, weak = max(((iou(each, box), each) for each in near), default=(0.0, box))
            track.origin = (weak, frame.time - self.intervals[-1]) if overlap >= _ORIGIN_IOU else (box, frame.time)
            if overlap < _ORIGIN_IOU and self._is_confident(frame.scores[place]):
                track.is_lone = not touching(box, earlier)
        return begun

    def _identify(self, unnamed: list[Track], visible: Collection[Track]) -> None:
        """Give each track in `unnamed` the id of a hidden object or a new id, unless it is too early to decide."""
        interval = self._picture_seconds if self.intervals else math.inf
        earlier = {} if self.had_gap else self._predecessors(unnamed, interval)
        named = [track.box for track in visible if track.track_id]
        for track in sorted(unnamed, key=lambda track: track not in earlier):
            _, time = track.origin or (track.box, track.seen)
            hidden, age = earlier.get(track), track.seen - time
            is_covered = any(covered_share(named[at], track.box) > _COVERED_SHARE for at in touching(track.box, named))
            if hidden:
                is_unclear = is_covered or (track.hits > 1 and self._progress(track, hidden) < 1)
                if is_unclear and age + interval < _WAIT_SECONDS:
                    continue
                self._rejoin(track, hidden)
            elif is_covered and age < _WAIT_SECONDS and interval < _MAX_WAIT_INTERVAL:
                continue
            else:
                self._assign_id(track)
            self._note_earlier_boxes(track, hidden.seen if hidden else -math.inf)
            track.origin = None
            named.append(track.box)

    def _note_earlier_boxes(self, track: Track, since: float) -> None:
        """Pass on the boxes after the time `since` that a track had before it got its id."""
        if track.origin and since < track.origin[1] < track.seen:
            self.confirmed[track.track_id] = track.origin

    def _mismatch(self, new: Track, hidden: Track, interval: float) -> float:
        mismatch = rejoin_mismatch(new, hidden, interval)
        return math.inf if mismatch < 1 and self._progress(new, hidden) <= -1 else mismatch

    def _progress(self, new: Track, hidden: Track) -> float:
        return progress(new, hidden)

    def _predecessors(self, unnamed: list[Track], interval: float) -> dict[Track, Track]:
        """Return, for each of the tracks `unnamed` that continues an undetected object, that object's track."""
        missed = (self._awaited(row) for row, track in enumerate(self.tracks) if track.missed)
        if not (awaited := [*filter(None, missed), *self.hidden]):
            return {}
        fits = np.array([[1 - self._mismatch(new, each, interval) for each in awaited] for new in unnamed])
        for row, new in zip(fits, unnamed, strict=True):
            if new.appearance is not None:
                row[self._similarities(awaited, new.appearance[None])[:, 0] < 0] = 0
        pairs = best_pairs(fits, range(len(unnamed)), range(len(awaited)))
        return {unnamed[row]: awaited[column] for row, column in pairs.items()}

    def _rejoin(self, track: Track, hidden: Track) -> None:
        track.track_id = hidden.track_id
        self.rejoined[track.track_id] = is_on_course(track, hidden)
        track.labels |= hidden.labels
        track.hits += hidden.hits
        self.hidden = [each for each in self.hidden if each is not hidden]
        self._keep([each is not hidden for each in self.tracks])
