"""Counts tracked objects at lines and in zones.

An object's position is the bottom center of its box. Boxes flicker, so an object changes sides only once it is a margin
beyond a line or a zone's border (hysteresis).
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import numpy.typing as npt

from zoofleet.v1 import vision_pb2

__all__ = ["Counter", "Sighting"]

_MARGIN: Final = 0.25
"""The margin as a fraction of the box's shorter side."""

_MIN_MARGIN_PIXELS: Final = 2.0

_SETTLE_SECONDS: Final = 1.0
_SETTLE_FRAMES: Final = 5
"""An object that stays just inside a zone for this long enters it without passing the margin."""

_RESUME_SECONDS: Final = 1.0
"""Objects that appear in a zone this soon after a gap may have entered it before the gap."""


@dataclass(frozen=True, slots=True)
class Sighting:
    """A track's box (x0, y0, x1, y1 in pixels) at a time in seconds."""

    track_id: int
    category: str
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
        announced: whether its entry may have been reported before a gap.
        inside: whether it counts as an occupant.
        first: when the stay began, in seconds.
        last: when it was last seen within the border.
        frames: consecutive frames within the border.
    """

    announced: bool
    inside: bool = False
    first: float = 0.0
    last: float = 0.0
    frames: int = 0


@dataclass(slots=True)
class _Object:
    """A track's state for each line and zone, by name."""

    category: str
    visits: dict[str, _Visit]
    sides: dict[str, _Side] = field(default_factory=dict)


class Counter:
    """Counts the objects of one task in one video.

    Args:
        options: has the lines and zones, which `check_regions` has accepted.
        totals: the totals of an earlier call that this one continues after a gap. None at the start of a video.
    """

    def __init__(self, options: vision_pb2.VideoTaskOptions, totals: vision_pb2.Counts | None = None) -> None:
        self._lines = {line.name: (line.start.x, line.start.y, line.end.x, line.end.y) for line in options.lines}
        self._zones = {zone.name: np.array([(point.x, point.y) for point in zone.points]) for zone in options.zones}
        earlier = vision_pb2.Counts() if totals is None else totals
        self._crossings = {(each.name, each.category): each for each in earlier.lines if each.name in self._lines}
        self._stays = {(each.name, each.category): each for each in earlier.zones if each.name in self._zones}
        self._objects: dict[int, _Object] = {}
        self._events: list[vision_pb2.CountEvent] = []
        self._time = 0.0
        self._resuming_until: float | None = -math.inf if totals is None else None

    def interrupt(self) -> None:
        """Forget all objects at a gap in the video. What they do during the gap is missed, never counted twice."""
        self._objects.clear()
        self._resuming_until = None

    def update(
        self, sightings: Sequence[Sighting], alive: Container[int], size: tuple[int, int], time: float
    ) -> vision_pb2.Counts:
        """Take the next frame, and return its events with the totals.

        Args:
            sightings: the boxes of tracks since the last frame, oldest first.
            alive: the tracks that have not ended.
            size: the frame's (W, H) in pixels.
            time: the frame's presentation time in seconds.
        """
        self._time, self._events = time, []
        if self._resuming_until is None:
            self._resuming_until = time + _RESUME_SECONDS
        for track_id in [track_id for track_id in self._objects if track_id not in alive]:
            ended = self._objects.pop(track_id)
            for name, visit in ended.visits.items():
                self._exit(name, track_id, ended.category, visit)
        boxes = np.array([sighting.box for sighting in sightings]).reshape(-1, 4)
        positions = np.stack([(boxes[:, 0] + boxes[:, 2]) / 2, boxes[:, 3]], axis=1)
        margins = np.maximum(_MARGIN * (boxes[:, 2:] - boxes[:, :2]).min(axis=1), _MIN_MARGIN_PIXELS).tolist()
        depths = {name: _depths(corners, positions, size) for name, corners in self._zones.items()}
        for index, (sighting, position) in enumerate(zip(sightings, positions.tolist(), strict=True)):
            if sighting.track_id not in self._objects:
                visits = {name: _Visit(sighting.time <= self._resuming_until) for name in self._zones}
                self._objects[sighting.track_id] = _Object(sighting.category, visits)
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
                    stay = self._stays[name, each.category]
                    stay.occupancy += 1
                    stay.current_dwell_seconds = max(stay.current_dwell_seconds, round(self._time - visit.first, 3))
        return vision_pb2.Counts(
            lines=[self._crossings[key] for key in sorted(self._crossings)],
            zones=[self._stays[key] for key in sorted(self._stays)],
        )

    def _cross(
        self, name: str, sighting: Sighting, position: Sequence[float], margin: float, size: tuple[int, int]
    ) -> None:
        (x, y), (width, height), (x0, y0, x1, y1) = position, size, self._lines[name]
        dx, dy = (x1 - x0) * width, (y1 - y0) * height
        length = math.hypot(dx, dy)
        across = (dx * (y - y0 * height) - dy * (x - x0 * width)) / length
        along = (dx * (x - x0 * width) + dy * (y - y0 * height)) / length**2
        side = self._objects[sighting.track_id].sides.setdefault(name, _Side(across, along))
        inner = across > 0
        if inner != (side.across > 0):
            side.between_ends = 0 <= side.along + (along - side.along) * side.across / (side.across - across) <= 1
        side.across, side.along = across, along
        # Boxes stop at the frame's edge, so a line near it leaves no room for the whole margin.
        before, extent, forwards = (y, height, dx > 0) if abs(dx) >= abs(dy) else (x, width, dy < 0)
        room = extent - before if inner == forwards else before
        if abs(across) <= min(margin, max(room, 0.0)):
            return
        if side.inner is not None and side.inner != inner and side.between_ends:
            key = name, sighting.category
            total = self._crossings.setdefault(key, vision_pb2.LineCount(name=name, category=sighting.category))
            total.in_count += inner
            total.out_count += not inner
            kind = vision_pb2.COUNT_EVENT_TYPE_IN if inner else vision_pb2.COUNT_EVENT_TYPE_OUT
            self._report(kind, name, sighting.track_id, sighting.category)
        side.inner = inner

    def _visit(self, name: str, sighting: Sighting, depth: float, margin: float, reachable: float) -> None:
        visit = self._objects[sighting.track_id].visits[name]
        if depth < 0:
            visit.frames = 0
            if depth < -margin:
                self._exit(name, sighting.track_id, sighting.category, visit)
            return
        if not (visit.inside or visit.frames):
            visit.first = sighting.time
        visit.frames += 1
        visit.last = sighting.time
        settled = visit.frames >= _SETTLE_FRAMES and visit.last - visit.first >= _SETTLE_SECONDS
        if not visit.inside and (depth > min(margin, reachable) or settled):
            visit.inside = True
            key = name, sighting.category
            total = self._stays.setdefault(key, vision_pb2.ZoneCount(name=name, category=sighting.category))
            if not visit.announced:
                total.enter_count += 1
                self._report(vision_pb2.COUNT_EVENT_TYPE_ENTER, name, sighting.track_id, sighting.category)

    def _exit(self, name: str, track_id: int, category: str, visit: _Visit) -> None:
        if visit.inside:
            dwell = round(visit.last - visit.first, 3)
            total = self._stays[name, category]
            total.exit_count += 1
            total.total_dwell_seconds = round(total.total_dwell_seconds + dwell, 3)
            self._report(vision_pb2.COUNT_EVENT_TYPE_EXIT, name, track_id, category, dwell)
        visit.inside = visit.announced = False

    def _report(
        self, kind: vision_pb2.CountEventType.ValueType, name: str, track_id: int, category: str, dwell: float = 0.0
    ) -> None:
        self._events.append(
            vision_pb2.CountEvent(type=kind, name=name, category=category, track_id=track_id, dwell_seconds=dwell)
        )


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
