"""Counts tracked objects at lines and in zones.

An object's position is the bottom center of its box, or its center. Boxes flicker, so an object changes sides only once
it is a margin beyond a line or a zone's border (hysteresis).
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from zoofleet.v1 import vision_pb2

__all__ = ["Counter", "Sighting", "are_inside"]

_Point = tuple[float, float]

_MARGIN: Final = 0.25
"""The margin as a fraction of the box's shorter side."""

_MIN_MARGIN_PIXELS: Final = 2.0

_FIRST_MARGIN: Final = 0.2
"""The fraction of the margin that gives a new object a side. It may emerge just before a line."""

_SETTLE_SECONDS: Final = 1.0
_SETTLE_FRAMES: Final = 5
"""An object that stays just inside a zone for this long enters it without passing the margin."""

_RESUME_SECONDS: Final = 1.0
"""Objects that appear in a zone this soon after a gap may have entered it earlier."""

_MAX_REPAIRS: Final = 100
"""Maximum events per frame and total that settle visits of which a checkpoint had only the count."""


class Sighting(NamedTuple):
    """A track's box (x0, y0, x1, y1 in pixels) at a time in seconds."""

    track_id: int
    category: str
    score: float
    box: Sequence[float]
    time: float


@dataclass(slots=True)
class _Side:
    """Where an object is relative to a line.

    Attributes:
        across: its signed distance in pixels, positive on the inner side.
        along: its position along the line: 0 at the start, 1 at the end.
        inner: the side on which it was last beyond the margin. None if it has not been yet.
        between_ends: whether it last changed sides between the line's ends, rather than around one.
    """

    across: float
    along: float
    inner: bool | None = None
    between_ends: bool = False


@dataclass(slots=True)
class _Visit:
    """An object's stay in a zone.

    Attributes:
        inside: whether it counts as an occupant.
        category: the category that it entered as.
        after_gap: whether it began at a gap, or includes one.
        first: when the stay began, in seconds.
        last: when it was last seen within the border.
        frames: consecutive frames within the border.
    """

    inside: bool = False
    category: str = ""
    after_gap: bool = False
    first: float = 0.0
    last: float = 0.0
    frames: int = 0


@dataclass(slots=True)
class _Object:
    """A track's scores by category, and its state for each line and zone by name."""

    votes: dict[str, float] = field(default_factory=dict)
    visits: dict[str, _Visit] = field(default_factory=dict)
    sides: dict[str, _Side] = field(default_factory=dict)

    @property
    def category(self) -> str:
        """The category that it has had most."""
        return max(sorted(self.votes), key=self.votes.__getitem__)


class Counter:
    """Counts the objects of one task in one video. Entries minus exits always equal a zone's occupancy.

    Args:
        options: has the lines and zones, which `check_regions` has accepted.

    Attributes:
        resuming_until: until this time, objects that appear in a zone may have entered it during a gap.
    """

    def __init__(self, options: vision_pb2.VideoTaskOptions) -> None:
        self._lines = {line.name: _ends(line) for line in options.lines}
        self._zones = {zone.name: _corners(zone) for zone in options.zones}
        self._is_centered = options.center_anchor
        self._crossings: dict[tuple[str, str], vision_pb2.LineCount] = {}
        self._stays: dict[tuple[str, str], vision_pb2.ZoneCount] = {}
        self._objects: dict[int, _Object] = {}
        self._events: list[vision_pb2.CountEvent] = []
        self._time = 0.0
        self.resuming_until = -math.inf
        self._is_restored = False
        """Whether a checkpoint may still owe events."""

    def save(self, track: vision_pb2.TrackState, time: float) -> None:
        """Add an object's state to its track, with times relative to `time`."""
        found, is_exact = self._objects.get(track.track_id, _Object()), track.HasField("exact")
        track.votes.update(found.votes)
        for name, side in found.sides.items():
            kept = track.sides[name]
            kept.between_ends = side.between_ends
            if side.inner is not None:
                kept.inner = side.inner
            if is_exact:
                kept.exact_across, kept.exact_along = side.across, side.along
            else:
                kept.across, kept.along = side.across, side.along
        for name, visit in found.visits.items():
            if visit.inside or (is_exact and visit.frames):
                saved = track.visits[name]
                saved.category, saved.after_gap = visit.category if visit.inside else "", visit.after_gap
                saved.first_seconds, saved.last_seconds = time - visit.first, time - visit.last
                saved.pending_frame_count = 0 if visit.inside else visit.frames

    def restore(
        self, totals: vision_pb2.Counts, tracks: Sequence[vision_pb2.TrackState], state: vision_pb2.TrackingState
    ) -> None:
        """Continue from a checkpoint, with some of its state's tracks. Lines and zones are matched by name."""
        totals = deepcopy(totals)
        self._crossings = {(each.name, each.category): each for each in totals.lines if each.name in self._lines}
        self._stays = {(each.name, each.category): each for each in totals.zones}
        self._is_restored = True
        if is_exact := state.HasField("exact"):
            self._time, self.resuming_until = state.exact.time_seconds, state.exact.resuming_until_seconds
        # An object has not crossed a line that was moved past it. Another anchor moves each object likewise.
        lines = state.lines if state.center_anchor == self._is_centered else []
        unmoved = {line.name for line in lines if self._lines.get(line.name) == _ends(line)}
        for track in tracks:
            # The order of visits is that of their exits.
            found = _Object(dict(track.votes), {name: _Visit() for name in self._zones})
            self._objects[track.track_id] = found
            for name in unmoved & track.sides.keys():
                side = track.sides[name]
                inner = side.inner if side.HasField("inner") else None
                place = (side.exact_across, side.exact_along) if is_exact else (side.across, side.along)
                found.sides[name] = _Side(*place, inner, side.between_ends)
            for name, visit in track.visits.items():
                if (frames := visit.pending_frame_count) or (name, visit.category) in self._stays:
                    times = 0 - visit.first_seconds, 0 - visit.last_seconds  # never -0.0
                    found.visits[name] = _Visit(not frames, visit.category, visit.after_gap, *times, frames)

    def update(
        self, sightings: Sequence[Sighting], alive: Container[int], size: tuple[int, int], time: float, *, had_gap: bool
    ) -> vision_pb2.Counts:
        """Take the next frame, and return its events with the totals.

        Args:
            sightings: the boxes of tracks since the last frame, oldest first.
            alive: the tracks that have not ended.
            size: the frame's (W, H) in pixels.
            time: the frame's presentation time in seconds.
            had_gap: whether the frame comes after a gap in the video.
        """
        self._time, self._events = time, []
        self._is_restored = self._is_restored and self._settle()
        if self._is_restored or had_gap:
            self.resuming_until = time + _RESUME_SECONDS
        for track_id, each in list(self._objects.items()):
            for name, visit in each.visits.items():
                visit.after_gap |= visit.inside and (had_gap or name not in self._zones)
                if track_id not in alive or name not in self._zones:
                    self._exit(name, track_id, visit)
            if track_id not in alive:
                del self._objects[track_id]
        boxes = np.array([sighting.box for sighting in sightings]).reshape(-1, 4)
        positions = _positions(boxes, self._is_centered)
        margins = np.maximum(_MARGIN * (boxes[:, 2:] - boxes[:, :2]).min(axis=1), _MIN_MARGIN_PIXELS).tolist()
        zones = [(name, _polygon(corners, size)) for name, corners in self._zones.items()]
        depths = [(name, zone.depths(positions), zone.reachable) for name, zone in zones]
        for index, (sighting, position) in enumerate(zip(sightings, positions.tolist(), strict=True)):
            found = self._objects.get(sighting.track_id) or self._objects.setdefault(sighting.track_id, _Object())
            found.votes[sighting.category] = found.votes.get(sighting.category, 0.0) + sighting.score
            for name in self._lines:
                self._cross(name, sighting, position, margins[index], size)
            for name, values, reachable in depths:
                self._visit(name, sighting, values[index], margins[index], reachable)
        counts = self.totals()
        counts.events.extend(self._events)
        return counts

    def totals(self) -> vision_pb2.Counts:
        """Return the totals after the last frame, without events."""
        for stay in self._stays.values():
            stay.occupancy, stay.current_dwell_seconds = 0, 0.0
        for each in self._objects.values():
            for name, visit in each.visits.items():
                if visit.inside:
                    stay = self._stays[name, visit.category]
                    stay.occupancy += 1
                    stay.current_dwell_seconds = max(stay.current_dwell_seconds, round(self._time - visit.first, 3))
        return vision_pb2.Counts(
            lines=[self._crossings[key] for key in sorted(self._crossings)],
            zones=[self._stays[key] for key in sorted(self._stays) if key[0] in self._zones],
        )

    def _settle(self) -> bool:
        """Report the exits and entries that a checkpoint without tracks owes. Return whether there were any."""
        self.totals()
        for (name, category), stay in self._stays.items():
            surplus = stay.enter_count - stay.exit_count - stay.occupancy
            kind = vision_pb2.COUNT_EVENT_TYPE_EXIT if surplus > 0 else vision_pb2.COUNT_EVENT_TYPE_ENTER
            for _ in range(min(abs(surplus), _MAX_REPAIRS)):
                stay.exit_count += surplus > 0
                stay.enter_count += surplus < 0
                self._report(kind, name, 0, category, after_gap=True)
        return bool(self._events)

    def _cross(
        self, name: str, sighting: Sighting, position: Sequence[float], margin: float, size: tuple[int, int]
    ) -> None:
        (x, y), (width, height), (x0, y0, x1, y1) = position, size, self._lines[name]
        dx, dy = (x1 - x0) * width, (y1 - y0) * height
        length = math.hypot(dx, dy)
        across = (dx * (y - y0 * height) - dy * (x - x0 * width)) / length
        along = (dx * (x - x0 * width) + dy * (y - y0 * height)) / length**2
        found, inner = self._objects[sighting.track_id], across > 0
        if (side := found.sides.get(name)) is None:
            side = found.sides[name] = _Side(across, along, inner if abs(across) > _FIRST_MARGIN * margin else None)
        if inner != (side.across > 0):
            side.between_ends = 0 <= side.along + (along - side.along) * side.across / (side.across - across) <= 1
        side.across, side.along = across, along
        if side.inner == inner:
            return
        # Boxes stop at the frame's edge, so a line near it leaves no room for the whole margin.
        before, extent, forwards = (y, height, dx > 0) if abs(dx) >= abs(dy) else (x, width, dy < 0)
        room = extent - before if inner == forwards else before
        if abs(across) <= min(margin, max(room, 0.0)):
            return
        if side.inner is not None and side.between_ends:
            category = found.category
            total = self._crossings.setdefault((name, category), vision_pb2.LineCount(name=name, category=category))
            total.in_count += inner
            total.out_count += not inner
            kind = vision_pb2.COUNT_EVENT_TYPE_IN if inner else vision_pb2.COUNT_EVENT_TYPE_OUT
            self._report(kind, name, sighting.track_id, category)
        side.inner = inner

    def _visit(self, name: str, sighting: Sighting, depth: float, margin: float, reachable: float) -> None:
        found = self._objects[sighting.track_id]
        visit = found.visits.get(name) or found.visits.setdefault(name, _Visit())
        if depth < 0:
            visit.frames = 0
            if depth < -margin:
                self._exit(name, sighting.track_id, visit)
            return
        if not (visit.inside or visit.frames):
            visit.first, visit.after_gap = sighting.time, sighting.time <= self.resuming_until
        visit.frames += 1
        visit.last = sighting.time
        settled = visit.frames >= _SETTLE_FRAMES and visit.last - visit.first >= _SETTLE_SECONDS
        if not visit.inside and (depth > min(margin, reachable) or settled):
            visit.inside, category = True, found.category
            visit.category = category
            self._stays.setdefault(
                (name, category), vision_pb2.ZoneCount(name=name, category=category)
            ).enter_count += 1
            self._report(
                vision_pb2.COUNT_EVENT_TYPE_ENTER, name, sighting.track_id, category, after_gap=visit.after_gap
            )

    def _exit(self, name: str, track_id: int, visit: _Visit) -> None:
        if visit.inside:
            visit.inside, dwell = False, round(visit.last - visit.first, 3)
            total = self._stays[name, visit.category]
            total.exit_count += 1
            total.total_dwell_seconds = round(total.total_dwell_seconds + dwell, 3)
            kind = vision_pb2.COUNT_EVENT_TYPE_EXIT
            self._report(kind, name, track_id, visit.category, dwell_seconds=dwell, after_gap=visit.after_gap)

    def _report(
        self, kind: vision_pb2.CountEventType.ValueType, name: str, track_id: int, category: str, **details: Any
    ) -> None:
        self._events.append(
            vision_pb2.CountEvent(type=kind, name=name, category=category, track_id=track_id, **details)
        )


def are_inside(
    zone: vision_pb2.Zone, boxes: npt.NDArray[np.float64], size: tuple[int, int], is_centered: bool = False
) -> list[bool]:
    """Return which objects are in a polygon, given their boxes (N, 4) and the frame's (W, H) in pixels."""
    return [depth > 0 for depth in _polygon(_corners(zone), size).depths(_positions(boxes, is_centered))]


def _positions(boxes: npt.NDArray[np.float64], is_centered: bool) -> npt.NDArray[np.float64]:
    centers = (boxes[:, :2] + boxes[:, 2:]) / 2
    if not is_centered:
        centers[:, 1] = boxes[:, 3]
    return centers


def _ends(line: vision_pb2.Line) -> tuple[float, float, float, float]:
    return line.start.x, line.start.y, line.end.x, line.end.y


class _Polygon:
    """A zone in a frame of (W, H) pixels, given its K corners in fractions of the frame.

    Attributes:
        reachable: a depth that even a narrow polygon has.
    """

    def __init__(self, points: Sequence[_Point], size: tuple[int, int]) -> None:
        corners = np.array(points)
        self._next = np.roll(np.arange(len(corners)), -1)
        following = corners[self._next]
        self._x, self._y = (corners * size).T[..., None]  # (K, 1)
        self._dx, self._dy = ((following - corners) * size).T[..., None]
        lengths = np.hypot(self._dx, self._dy)
        self._squares = np.maximum(lengths**2, 1e-12)
        self._limits = np.subtract(size, 0.5)
        # Nothing can flicker across a border that lies on the frame's edge.
        self._penalties = np.where(((corners == following) & (corners % 1 == 0)).any(axis=1, keepdims=True), np.inf, 0)
        area = abs((self._x * self._dy - self._y * self._dx).sum()) / 2
        self.reachable = float(area / lengths.sum() / 2)

    def depths(self, positions: npt.NDArray[np.float64]) -> list[float]:
        """Return how far positions (N, 2) are inside it, in pixels; negative outside."""
        within = np.minimum(np.maximum(positions, 0.5), self._limits)
        x, y, dx, dy = within[:, 0] - self._x, within[:, 1] - self._y, self._dx, self._dy  # (K, N), (K, 1)
        shares = np.minimum(np.maximum((x * dx + y * dy) / self._squares, 0), 1)
        distances = np.sqrt(((x - shares * dx) ** 2 + (y - shares * dy) ** 2 + self._penalties).min(axis=0))
        # The even-odd rule, with a ray to the right.
        is_above = y < 0
        crosses = (is_above != is_above[self._next]) & ((dx * y - dy * x > 0) == (dy > 0))
        depths: list[float] = np.where(np.logical_xor.reduce(crosses), distances, -distances).tolist()
        return depths


_polygon: Final = lru_cache(256)(_Polygon)


def _corners(zone: vision_pb2.Zone) -> tuple[_Point, ...]:
    return tuple((point.x, point.y) for point in zone.points)
