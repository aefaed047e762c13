"""Counts tracked objects at lines and in zones.

An object's position is the bottom center of its box, or its center. Boxes flicker, so an object changes sides only once
it is a margin beyond a line or a zone's border (hysteresis).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from zoofleet._tracking.geometry import Polygon, Segment, polygon_of, position_of
from zoofleet.v1 import vision_pb2

__all__ = ["Counter", "Sighting"]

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


Sighting: TypeAlias = tuple[int, float, str, float, Sequence[float]]
"""A track's id, a time in seconds, and its category, score and box (x0, y0, x1, y1 in pixels) at that time."""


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
        measured: the last position whose depth in the zone was computed, and that depth.
    """

    inside: bool = False
    category: str = ""
    after_gap: bool = False
    first: float = 0.0
    last: float = 0.0
    frames: int = 0
    measured: tuple[float, float, float] = (0.0, 0.0, 0.0)


@dataclass(slots=True)
class _Object:
    """A track's scores by category, and its state for each line and zone by name."""

    track_id: int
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
        self._lines = {line.name: line for line in options.lines}
        self._zones = {zone.name: zone for zone in options.zones}
        self._size = (0, 0)
        self._segments: list[tuple[str, Segment]] = []
        self._polygons: list[tuple[str, Polygon]] = []
        self._is_centered = options.center_anchor
        self._crossings: dict[tuple[str, str], vision_pb2.LineCount] = {}
        self._stays: dict[tuple[str, str], vision_pb2.ZoneCount] = {}
        self._occupants: dict[tuple[str, str], list[float]] = defaultdict(list)
        """When the current stays began, by zone and category."""
        self._objects: dict[int, _Object] = {}
        self._events: list[vision_pb2.CountEvent] = []
        self._time = 0.0
        self.resuming_until = -math.inf
        self._is_restored = False
        """Whether a checkpoint may still owe events."""

    def save(self, track: vision_pb2.TrackState, time: float) -> None:
        """Add an object's state to its track, with times relative to `time`."""
        found, is_exact = self._objects.get(track.track_id, _Object(0)), track.HasField("exact")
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
        unmoved = {
            line.name for line in lines if line.name in self._lines and _ends(self._lines[line.name]) == _ends(line)
        }
        for track in tracks:
            found = self._add_object(track.track_id)
            found.votes.update(track.votes)
            for name in unmoved & track.sides.keys():
                side = track.sides[name]
                inner = side.inner if side.HasField("inner") else None
                place = (side.exact_across, side.exact_along) if is_exact else (side.across, side.along)
                found.sides[name] = _Side(*place, inner, side.between_ends)
            for name, visit in track.visits.items():
                if (frames := visit.pending_frame_count) or (name, visit.category) in self._stays:
                    times = 0 - visit.first_seconds, 0 - visit.last_seconds  # never -0.0
                    found.visits[name] = _Visit(not frames, visit.category, visit.after_gap, *times, frames)
                    if not frames:
                        self._occupants[name, visit.category].append(times[0])

    def update(
        self, sightings: Sequence[Sighting], alive: set[int], size: tuple[int, int], time: float, *, had_gap: bool
    ) -> list[vision_pb2.CountEvent]:
        """Take the next frame, and return its events.

        Args:
            sightings: the boxes of tracks since the last frame, oldest first.
            alive: the tracks that have not ended.
            size: the frame's (W, H) in pixels.
            time: the frame's presentation time in seconds.
            had_gap: whether the frame comes after a gap in the video.
        """
        self._time, self._events = time, []
        was_restored = self._is_restored
        self._is_restored = was_restored and self._settle()
        if self._is_restored or had_gap:
            self.resuming_until = time + _RESUME_SECONDS
        if was_restored or had_gap or not alive.issuperset(self._objects):
            self._end_visits(alive, had_gap=had_gap)
        if size != self._size:
            self._resize(size)
        for track_id, seen, category, score, box in sightings:
            found = self._objects.get(track_id) or self._add_object(track_id)
            found.votes[category] = found.votes.get(category, 0.0) + score
            x, y = position_of(box, self._is_centered)
            margin = _margin(box)
            for name, segment in self._segments:
                self._cross(name, segment, found, x, y, margin)
            for name, polygon in self._polygons:
                visit = found.visits[name]
                # Until an object may have come within its margin of the border, an earlier depth has the same effect.
                x0, y0, depth = visit.measured
                if abs(x - x0) + abs(y - y0) + margin + 1.0 > abs(depth):
                    depth = polygon.depth(x, y)
                    visit.measured = x, y, depth
                if depth >= 0.0 or visit.inside or visit.frames:
                    self._visit(name, found, seen, depth, margin, polygon.reachable)
        return self._events

    def add_totals(self, counts: vision_pb2.Counts) -> None:
        """Add the totals after the last frame to a message."""
        self._count_occupants()
        counts.lines.extend([self._crossings[key] for key in sorted(self._crossings)])
        counts.zones.extend([self._stays[key] for key in sorted(self._stays) if key[0] in self._zones])

    def _count_occupants(self) -> None:
        for key, stay in self._stays.items():
            starts = self._occupants[key]
            stay.occupancy = len(starts)
            stay.current_dwell_seconds = max(0.0, round(self._time - min(starts), 3)) if starts else 0.0

    def _add_object(self, track_id: int) -> _Object:
        # The order of visits is that of their exits.
        found = self._objects[track_id] = _Object(track_id, visits={name: _Visit() for name in self._zones})
        return found

    def _resize(self, size: tuple[int, int]) -> None:
        self._size = size
        self._segments = [(name, Segment.of(line, size)) for name, line in self._lines.items()]
        self._polygons = [(name, polygon_of(zone, size)) for name, zone in self._zones.items()]
        for each in self._objects.values():
            for visit in each.visits.values():
                visit.measured = (0.0, 0.0, 0.0)

    def _end_visits(self, alive: set[int], *, had_gap: bool) -> None:
        """End the visits of ended tracks and removed zones, and mark those that include a gap."""
        for track_id, each in list(self._objects.items()):
            for name, visit in each.visits.items():
                visit.after_gap |= visit.inside and (had_gap or name not in self._zones)
                if track_id not in alive or name not in self._zones:
                    self._exit(name, track_id, visit)
            if track_id not in alive:
                del self._objects[track_id]

    def _settle(self) -> bool:
        """Report the exits and entries that a checkpoint without tracks owes. Return whether there were any."""
        self._count_occupants()
        for (name, category), stay in self._stays.items():
            surplus = stay.enter_count - stay.exit_count - stay.occupancy
            kind = vision_pb2.COUNT_EVENT_TYPE_EXIT if surplus > 0 else vision_pb2.COUNT_EVENT_TYPE_ENTER
            for _ in range(min(abs(surplus), _MAX_REPAIRS)):
                stay.exit_count += surplus > 0
                stay.enter_count += surplus < 0
                self._report(kind, name, 0, category, after_gap=True)
        return bool(self._events)

    def _cross(self, name: str, line: Segment, found: _Object, x: float, y: float, margin: float) -> None:
        dx, dy, length = line.dx, line.dy, line.length
        across = (dx * (y - line.y) - dy * (x - line.x)) / length
        along = (dx * (x - line.x) + dy * (y - line.y)) / (length * length)
        inner = across > 0.0
        if (side := found.sides.get(name)) is None:
            side = found.sides[name] = _Side(across, along, inner if abs(across) > _FIRST_MARGIN * margin else None)
        if inner != (side.across > 0.0):
            side.between_ends = 0 <= side.along + (along - side.along) * side.across / (side.across - across) <= 1
        side.across, side.along = across, along
        if side.inner == inner:
            return
        # Boxes stop at the frame's edge, so a line near it leaves no room for the whole margin.
        width, height = self._size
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
            self._report(kind, name, found.track_id, category)
        side.inner = inner

    def _visit(self, name: str, found: _Object, time: float, depth: float, margin: float, reachable: float) -> None:
        visit = found.visits[name]
        if depth < 0:
            visit.frames = 0
            if depth < -margin:
                self._exit(name, found.track_id, visit)
            return
        if not (visit.inside or visit.frames):
            visit.first, visit.after_gap = time, time <= self.resuming_until
        visit.frames += 1
        visit.last = time
        if visit.inside:
            return
        settled = visit.frames >= _SETTLE_FRAMES and visit.last - visit.first >= _SETTLE_SECONDS
        if depth > min(margin, reachable) or settled:
            visit.inside, category = True, found.category
            visit.category = category
            self._occupants[name, category].append(visit.first)
            self._stays.setdefault(
                (name, category), vision_pb2.ZoneCount(name=name, category=category)
            ).enter_count += 1
            self._report(vision_pb2.COUNT_EVENT_TYPE_ENTER, name, found.track_id, category, after_gap=visit.after_gap)

    def _exit(self, name: str, track_id: int, visit: _Visit) -> None:
        if visit.inside:
            visit.inside, dwell = False, round(visit.last - visit.first, 3)
            self._occupants[name, visit.category].remove(visit.first)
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


def _margin(box: Sequence[float]) -> float:
    x0, y0, x1, y1 = box
    # For two floats, `min` and `max` take several times as long.
    margin = _MARGIN * (min(y1 - y0, x1 - x0))
    return max(_MIN_MARGIN_PIXELS, margin)


def _ends(line: vision_pb2.Line) -> tuple[float, float, float, float]:
    return line.start.x, line.start.y, line.end.x, line.end.y
