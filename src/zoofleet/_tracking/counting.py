"""Counts tracked objects at lines and in zones.

An object's position is the bottom center of its box, or its center. Boxes flicker, so an object changes sides only once
it is a margin beyond a line or a zone's border (hysteresis).
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from zoofleet.v1 import vision_pb2

__all__ = ["Counter", "Sighting", "are_inside"]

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


@dataclass(frozen=True, slots=True)
class Sighting:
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
    """

    def __init__(self, options: vision_pb2.VideoTaskOptions) -> None:
        self._lines = {line.name: _ends(line) for line in options.lines}
        self._zones = {zone.name: np.array([(point.x, point.y) for point in zone.points]) for zone in options.zones}
        self._is_centered = options.center_anchor
        self._crossings: dict[tuple[str, str], vision_pb2.LineCount] = {}
        self._stays: dict[tuple[str, str], vision_pb2.ZoneCount] = {}
        self._objects: dict[int, _Object] = {}
        self._events: list[vision_pb2.CountEvent] = []
        self._time = 0.0
        self._resuming_until = -math.inf

    def save(self, track: vision_pb2.TrackState, time: float) -> None:
        """Add an object's state to its track, with times relative to `time`."""
        found = self._objects.get(track.track_id, _Object())
        track.votes.update(found.votes)
        for name, side in found.sides.items():
            track.sides[name].CopyFrom(track.Side(**asdict(side)))
        for name, visit in found.visits.items():
            if visit.inside:
                saved = track.visits[name]
                saved.category, saved.after_gap = visit.category, visit.after_gap
                saved.first_seconds, saved.last_seconds = time - visit.first, time - visit.last

    def restore(
        self, totals: vision_pb2.Counts, tracks: Sequence[vision_pb2.TrackState], lines: Sequence[vision_pb2.Line]
    ) -> None:
        """Continue from a checkpoint at time 0, whose tracks refer to `lines`. Lines and zones are matched by name."""
        self._crossings = {(each.name, each.category): each for each in totals.lines if each.name in self._lines}
        self._stays = {(each.name, each.category): each for each in totals.zones}
        # An object has not crossed a line that was moved past it.
        unmoved = {line.name for line in lines if self._lines.get(line.name) == _ends(line)}
        for track in tracks:
            found = self._objects[track.track_id] = _Object(dict(track.votes))
            for name in unmoved & track.sides.keys():
                side = track.sides[name]
                inner = side.inner if side.HasField("inner") else None
                found.sides[name] = _Side(side.across, side.along, inner, side.between_ends)
            for name, visit in track.visits.items():
                if (name, visit.category) in self._stays:
                    times = -visit.first_seconds, -visit.last_seconds
                    found.visits[name] = _Visit(True, visit.category, visit.after_gap, *times)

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
        if self._settle() or had_gap:
            self._resuming_until = time + _RESUME_SECONDS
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
        depths = {name: _depths(corners, positions, size) for name, corners in self._zones.items()}
        for index, (sighting, position) in enumerate(zip(sightings, positions.tolist(), strict=True)):
            votes = self._objects.setdefault(sighting.track_id, _Object()).votes
            votes[sighting.category] = votes.get(sighting.category, 0.0) + sighting.score
            for name in self._lines:
                self._cross(name, sighting, position, margins[index], size)
            for name, (values, reachable) in depths.items():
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
        first_side = inner if abs(across) > _FIRST_MARGIN * margin else None
        side = found.sides.setdefault(name, _Side(across, along, first_side))
        if inner != (side.across > 0):
            side.between_ends = 0 <= side.along + (along - side.along) * side.across / (side.across - across) <= 1
        side.across, side.along = across, along
        # Boxes stop at the frame's edge, so a line near it leaves no room for the whole margin.
        before, extent, forwards = (y, height, dx > 0) if abs(dx) >= abs(dy) else (x, width, dy < 0)
        room = extent - before if inner == forwards else before
        if abs(across) <= min(margin, max(room, 0.0)):
            return
        if side.inner is not None and side.inner != inner and side.between_ends:
            category = found.category
            total = self._crossings.setdefault((name, category), vision_pb2.LineCount(name=name, category=category))
            total.in_count += inner
            total.out_count += not inner
            kind = vision_pb2.COUNT_EVENT_TYPE_IN if inner else vision_pb2.COUNT_EVENT_TYPE_OUT
            self._report(kind, name, sighting.track_id, category)
        side.inner = inner

    def _visit(self, name: str, sighting: Sighting, depth: float, margin: float, reachable: float) -> None:
        found = self._objects[sighting.track_id]
        visit = found.visits.setdefault(name, _Visit())
        if depth < 0:
            visit.frames = 0
            if depth < -margin:
                self._exit(name, sighting.track_id, visit)
            return
        if not (visit.inside or visit.frames):
            visit.first, visit.after_gap = sighting.time, sighting.time <= self._resuming_until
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
    corners = np.array([(point.x, point.y) for point in zone.points])
    return [depth > 0 for depth in _depths(corners, _positions(boxes, is_centered), size)[0]]


def _positions(boxes: npt.NDArray[np.float64], is_centered: bool) -> npt.NDArray[np.float64]:
    centers = (boxes[:, :2] + boxes[:, 2:]) / 2
    return centers if is_centered else np.stack([centers[:, 0], boxes[:, 3]], axis=1)


def _ends(line: vision_pb2.Line) -> tuple[float, float, float, float]:
    return line.start.x, line.start.y, line.end.x, line.end.y


def _depths(
    corners: npt.NDArray[np.float64], positions: npt.NDArray[np.float64], size: tuple[int, int]
) -> tuple[list[float], float]:
    """Return how far each position is inside a polygon (negative outside), and a depth that even a narrow one has.

    Args:
        corners: (K, 2), in fractions of the frame.
        positions: (N, 2), in pixels.
        size: the frame's (W, H) in pixels.
    """
    following = np.roll(corners, -1, axis=0)
    starts, edges = corners * size, (following - corners) * size
    offsets = np.clip(positions, 0.5, np.subtract(size, 0.5))[:, None] - starts  # (N, K, 2)
    lengths = np.hypot(*edges.T)
    shares = np.clip((offsets * edges).sum(axis=2) / np.maximum(lengths**2, 1e-12), 0, 1)
    distances = np.linalg.norm(offsets - shares[..., None] * edges, axis=2)
    # Nothing can flicker across a border that lies on the frame's edge.
    distances[:, ((corners == following) & (corners % 1 == 0)).any(axis=1)] = np.inf
    # The even-odd rule, with a ray to the right.
    spans = (offsets[..., 1] < 0) != (np.roll(offsets[..., 1], -1, axis=1) < 0)
    to_the_right = (edges[:, 0] * offsets[..., 1] - edges[:, 1] * offsets[..., 0] > 0) == (edges[:, 1] > 0)
    signs = 2 * ((spans & to_the_right).sum(axis=1) % 2) - 1
    area = abs((starts[:, 0] * edges[:, 1] - starts[:, 1] * edges[:, 0]).sum()) / 2
    return (signs * distances.min(axis=1)).tolist(), float(area / lengths.sum() / 2)
