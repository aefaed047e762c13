"""Extends the counter so that no pending decision is dropped, and each event has its true time and category.

An object that was clearly on one side of a line or a zone's border has crossed it if it settles or vanishes on the
other side, even within the margin. An event that is decided later than it happened has a `delay_seconds`. If an
object's category changes after an event, the counter reports a revision, which the tables apply.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from zoofleet._video.tracking.counting import FIRST_MARGIN, CountedFrame, Counter, Sighting
from zoofleet._video.tracking.geometry import (
    BEYOND_EDGE,
    Polygon,
    Segment,
    center_of,
    edge_points,
    exit_point,
    position_of,
    unclipped_velocity,
)
from zoofleet._video.tracking.objects import SPLIT_SECONDS, CountedObject, Side, Visit, margin_of
from zoofleet._video.tracking.tracker import Step
from zoofleet._video.values.votes import vote_of
from zoofleet.v1 import vision_pb2

__all__ = ["DecidingCounter"]

_PART_HEIGHT: Final = 0.7
_PART_SHAPE: Final = 0.8
_HEIGHT_KEPT: Final = 0.8
"""A box shows only a part of its object if its height falls below `_PART_HEIGHT`, and its ratio of height to width
below `_PART_SHAPE`, of the last box's. The restored height is multiplied by `_HEIGHT_KEPT` each second."""

_LEFT_EDGE_SHARE: Final = 0.5
"""An object has come into view once its box is this fraction of its own size away from the frame's edge."""

_START_SECONDS: Final = 1.0
"""An object that appears this early in a video may have been in view before the video began."""

_JITTER_FRAMES: Final = 3
_LEAST_SLOPE: Final = 0.5
"""Jitter can put a box just past a line for `_JITTER_FRAMES` frames. If the object vanishes then, it has crossed only
if its speed across the line was at least `_LEAST_SLOPE` times its speed along it."""

_MAX_DELAY_SECONDS: Final = 30.0


class DecidingCounter(Counter):
    """A `Counter` for jobs from the feature level `WHOLE_TRACKS`, and for cameras."""

    _when = 0.0
    """The time in seconds at which the events that are being reported happened."""

    _hidden_since: dict[int, float]
    """When each object that was hidden before the current frame was last seen, by id."""

    def update(self, frame: CountedFrame) -> list[vision_pb2.CountEvent]:
        """Process the next frame, and return its line crossing, zone entry and zone exit events."""
        self._when, self.revisions, self.faint_scores = frame.time, {}, []
        events = super().update(frame)
        if frame.faint:
            self.add_faint(frame.faint)
        return events

    def add_faint(self, trails: Iterable[Sequence[Step]]) -> None:
        """Note the best score of each of `trails` that has crossed a line, although it never reached the threshold."""
        for trail in trails:
            found = CountedObject(0, (), 0.0, (), 0.0)
            crossings = [
                self._moves_across(name, line, found, position_of(box, self._is_centered), box, margin_of(box), time)
                for time, _, box in trail
                for name, line in self._segments
            ]
            if any(crossings) or any(side.is_pending for side in found.sides.values()):
                self.faint_scores.append(round(max(each.score for each in trail), 6))

    def is_undecided(self, frame: CountedFrame) -> bool:
        """Return whether ending the video at `frame`, the latest one, may add an event (see `finish`)."""
        return super().is_undecided(frame) or any(
            found.velocity or any(side.is_pending for side in found.sides.values()) for found in self.objects.values()
        )

    def finish(self, frame: CountedFrame) -> list[vision_pb2.CountEvent]:
        """Also decide for each object that is just past a line or a zone's border."""
        for _, found in sorted(self.objects.items()):
            self._vanish(found)
        self._when = frame.time
        return super().finish(frame)

    def _with_feet(self, sighting: Sighting) -> Sighting:
        """Restore the height of a box that suddenly shows only its object's top, so that its bottom does not jump."""
        track_id, seen, category, score, (x0, y0, x1, y1) = sighting
        if (found := self.objects.get(track_id)) is None:
            return sighting
        u0, v0, u1, v1 = found.box
        if y1 - y0 >= _PART_HEIGHT * (v1 - v0):
            return sighting
        height = (v1 - v0) * _HEIGHT_KEPT ** max(seen - found.seen, 0.0)
        keeps_top = y0 > 1.0 and abs(y0 - v0) < (v1 - y1) / 2
        is_flatter = (y1 - y0) * (u1 - u0) < _PART_SHAPE * (x1 - x0) * (v1 - v0)
        if keeps_top and is_flatter and y1 - y0 < _PART_HEIGHT * height:
            return track_id, seen, category, score, (x0, y0, x1, y0 + height)
        return sighting

    def _predecessor(self, name: str, found: CountedObject) -> CountedObject | None:
        """Only an object that has appeared in the middle of a zone continues a visit. In a crowd, ids get mixed up."""
        side, (x0, y0, x1, y1), (width, height) = found.sides.get(name), found.origin, self._size
        for holder in self.objects.values():
            if holder.visits[name].inside and holder.visits[name].track_id == found.track_id:
                return holder
        has_come_in = side is not None and side.inner is not None
        if has_come_in or not found.is_confirmed or min(x0, y0, width - x1, height - y1) <= margin_of(found.origin):
            return None
        other = super()._predecessor(name, found)
        if other is None or found.appeared <= other.seen or other.category != other.visits[name].category:
            return None
        return None if found.appeared - other.seen > SPLIT_SECONDS and found.opposes(other) else other

    def _interrupt_visits(self, frame: CountedFrame) -> None:
        if frame.had_gap:
            for track_id in sorted(self.objects.keys() - {sighting[0] for sighting in frame.sightings}):
                self._vanish(self.objects[track_id])
        super()._interrupt_visits(frame)

    def _end_objects(self, alive: set[int]) -> None:
        for track_id in sorted(self.objects.keys() - alive):
            self._vanish(self.objects[track_id])
        super()._end_objects(alive)

    def _vanish(self, found: CountedObject) -> None:
        """Decide the pending crossings, entries and exits of an object that will not be seen again."""
        self._when = found.seen
        edge = exit_point(found.box, found.velocity, self._size, self._is_centered)
        for name, line in self._segments:
            if (side := found.sides.get(name)) is None:
                continue
            if not edge and side.frames == 1 and found.appeared == found.seen:
                continue  # a single box of a lost object may be a stray one
            if side.is_pending and side.frames <= _JITTER_FRAMES and not _heads_across(found, side, line, self._size):
                continue
            if edge and side.is_clear:
                side.move(*line.place_of(*edge))
            if side.is_pending:
                side.change(is_clear=False)
                self._count_crossing(name, found, inner=bool(side.inner))
        for name, _ in self._polygons:
            if (side := found.sides.get(name)) is not None and side.is_pending:
                if found.visits[name].inside:
                    self._exit(name, found)
                elif found.is_confirmed and found.visits[name].frames > 1:  # a single box may be a stray one
                    self._enter(name, found)
        self._when = self._time

    def _note_objects(self, frame: CountedFrame) -> None:
        for track_id, is_on_course in frame.rejoined.items():
            if not is_on_course and track_id in self.objects:
                self._vanish(self.objects[track_id])
        for track_id, _, _, _, box in map(self._with_feet, frame.sightings) if frame.rejoined else ():
            if track_id in frame.rejoined and (found := self.objects.get(track_id)) and not found.is_confirmed:
                # A flicker in a zone and a later track outside it do not show that an object has passed through.
                for name, polygon in self._polygons:
                    if not found.visits[name].inside and polygon.depth(*position_of(box, self._is_centered)) < 0.0:
                        found.visits[name] = Visit()
        detected = frame.sightings
        self._hidden_since = {track_id: each.seen for track_id, each in self.objects.items() if each.velocity}
        if not self._is_centered:
            frame.sightings = list(map(self._with_feet, detected))
        super()._note_objects(frame)
        for track_id, seen, category, score, box in detected:
            if seen == frame.time:  # only the boxes in the results vote, as in the table of objects
                found = self.objects[track_id]
                votes = found.votes
                before = found.category if votes and (len(votes) > 1 or category not in votes) else ""
                votes[category] = votes.get(category, 0.0) + vote_of(score, box)
                if before and before != found.category:
                    self._revise(found)

    def _sight(self, found: CountedObject, sighting: Sighting, x: float, y: float, margin: float) -> None:
        seen = self._when = sighting[1]
        sides, last = found.sides, self._hidden_since.pop(found.track_id, seen)
        distances = {name: side.across for name, side in sides.items()} if last < seen else {}
        for name, line in self._segments:
            if self._moves_across(name, line, found, (x, y), sighting[4], margin, seen):
                side = sides[name]
                self._when = seen if side.is_clear else side.since
                if side.is_clear and (before := distances.get(name)) is not None:  # it has crossed while it was hidden
                    share = before / (before - side.across) if before * side.across < 0.0 else 0.0
                    self._when = max(last + share * (seen - last), self._time - _MAX_DELAY_SECONDS)
                self._count_crossing(name, found, inner=bool(side.inner))
                self._when = seen

    def _moves_across(
        self,
        name: str,
        line: Segment,
        found: CountedObject,
        point: tuple[float, float],
        box: Sequence[float],
        margin: float,
        time: float,
    ) -> bool:
        """Move an object to `point`, and return whether it has thereby crossed the line."""
        across, along = line.place_of(*point)
        if (side := found.sides.get(name)) is None:
            inner = across > 0.0 if abs(across) > FIRST_MARGIN * margin else None
            side = found.sides[name] = Side(across, along, inner)
            edges = edge_points(box, self._size, self._is_centered) if time > max(self.resuming_until, 0.0) else []
            side.is_from_edge = any(_is_crossed(line, side, each) for each in edges)
            behind = min(margin, abs(across) + BEYOND_EDGE / 2)  # an edge this far from the line shows the side
            if side.is_from_edge or any(abs(line.place_of(*each)[0]) > behind for each in edges):
                side.inner = across > 0.0
        elif side.is_from_edge and side.inner == (across > 0.0) and not self._is_at_edge(line, side, box):
            side.move(across, along)
            side.change(is_clear=True)
            return True
        elif side.is_clear and side.inner == (across > 0.0) == (side.across > 0.0):  # a shortcut for most frames
            side.across, side.along = across, along
            return False
        side.move(across, along)
        if side.inner == (across > 0.0):
            side.frames = 0
            side.is_clear = side.is_clear or abs(across) > margin
            return False
        room = self._room(line, *point, inner=across > 0.0)
        if side.is_clear:  # the anchor point of a clipped box stays half of the box away from the frame's edge
            ends = (box[0], box[1] if self._is_centered else box[3]), (box[2], box[3])
            free = min(self._room(line, *each, inner=across > 0.0) for each in ends)
            room = min(room, max(free, FIRST_MARGIN * margin))
        is_clear = abs(across) > min(margin, room)
        if not (is_clear or side.settles(time)):
            return False
        has_crossed = side.inner is not None and side.between_ends
        side.change(is_clear=is_clear)
        return has_crossed

    def _is_at_edge(self, line: Segment, side: Side, box: Sequence[float]) -> bool:
        """Return whether a box is still near an edge of the frame that lies on the other side of a line."""
        edges = edge_points(box, self._size, self._is_centered, _LEFT_EDGE_SHARE)
        return any((line.place_of(*each)[0] > 0.0) != side.inner for each in edges)

    def _settle(self, name: str, found: CountedObject, polygon: Polygon, depth: float, margin: float) -> None:
        inside, across = found.visits[name].inside, 1.0 if depth >= 0.0 else -1.0
        if (side := found.sides.get(name)) is None:
            side = found.sides[name] = Side(across, 0.0, between_ends=True)
        side.across = across
        if side.inner is not None and side.inner != inside:  # the visit has passed to or from another track
            side.inner, side.is_clear = inside or None, False
        if inside == (depth >= 0.0):
            side.frames = 0
            is_outside = depth < -margin and not found.visits[name].is_deep  # a brief visit may await its decision
            if not side.is_clear and (is_outside or depth > min(margin, polygon.reachable)):
                side.change(is_clear=True)
        elif inside and side.settles(self._when) and found.is_confirmed:
            now, self._when = self._when, side.since
            self._exit(name, found)
            self._when = now

    def _arrive(self, name: str, found: CountedObject, since: float, time: float, *, is_deep: bool) -> None:
        side = found.sides.get(name)
        # An object that has settled just outside may sway on the border, so it must pass the margin to enter again.
        if is_deep or side is None or side.is_clear or side.inner is None:
            super()._arrive(name, found, since, time, is_deep=is_deep)

    def _depart(self, name: str, found: CountedObject, polygon: Polygon, *, is_clear: bool) -> None:
        visit, side = found.visits[name], found.sides.get(name)
        has_come_in = side is not None and side.is_clear and not side.inner
        if not (is_clear and visit.is_deep and not visit.inside):
            super()._depart(name, found, polygon, is_clear=is_clear)
        elif has_come_in or polygon.depth(*position_of(found.origin, self._is_centered)) < 0.0:
            self._enter(name, found)  # it has passed through, perhaps hidden
            self._exit(name, found)
        elif found.is_confirmed:
            self._decide_brief_visit(name, found)

    def _decide_brief_visit(self, name: str, found: CountedObject) -> None:
        """Count or drop the visit of an object that appeared inside a zone, and left it before it was confirmed.

        A slow object does not count if it may be a hidden occupant, whose visit has been counted.
        """
        is_new = found.appeared > max(self.resuming_until, _START_SECONDS)
        if is_new and not edge_points(found.origin, self._size, is_centered=True):
            is_new = not any(each.velocity and each.visits[name].inside for each in self.objects.values())
        if found.has_moved or is_new:
            now, self._when = self._when, max(found.visits[name].last, self._time - _MAX_DELAY_SECONDS)
            self._enter(name, found)
            self._exit(name, found)
            self._when = now
        found.visits[name] = Visit()

    def _enter(self, name: str, found: CountedObject) -> None:
        found.sides[name] = Side(1.0, 0.0, inner=True, between_ends=True)
        now, self._when = self._when, min(self._when, found.seen)  # so that an entry never follows its exit
        if (first := found.visits[name].first) < found.appeared:  # it entered while it was hidden, or just before
            self._when = min(self._when, max(first, self._time - _MAX_DELAY_SECONDS))
        super()._enter(name, found)
        self._when = now

    def _exit(self, name: str, found: CountedObject, *, lost: bool = False) -> None:
        found.sides[name] = Side(-1.0, 0.0, inner=False, between_ends=True)
        now, visit = self._when, found.visits[name]
        if name in self._zones:
            # A gap resets `seen` of an object that is still awaited.
            self._when = visit.last if visit.after_gap and found.velocity else min(now, found.seen)
        super()._exit(name, found, lost=lost)
        self._when = now

    def _report(
        self, kind: vision_pb2.CountEventType.ValueType, name: str, track_id: int, category: str, **details: Any
    ) -> None:
        delay = max(0.0, round(self._time - self._when, 6))
        super()._report(kind, name, track_id, category, delay_seconds=delay, **details)
        if (found := self.objects.get(track_id)) is not None:
            if found.first_event is None:
                found.first_event = self._time
            if found.votes and category != found.category:  # an exit has the category of its entry
                self._revise(found)

    def _revise(self, found: CountedObject) -> None:
        if found.first_event is not None:
            seconds = round(self._time - found.first_event, 6)
            revision = vision_pb2.CategoryRevision(track_id=found.track_id, category=found.category, seconds=seconds)
            self.revisions[found.track_id] = revision


def _heads_across(found: CountedObject, side: Side, line: Segment, size: tuple[int, int]) -> bool:
    """Return whether an object was stationary or moving toward the other side of a line, rather than along it."""
    (x, y), (first_x, first_y) = center_of(found.box), center_of(found.origin)
    dx, dy = unclipped_velocity(found.box, found.velocity, size) or (x - first_x, y - first_y)
    inward, along = line.dx * dy - line.dy * dx, line.dx * dx + line.dy * dy
    if not found.velocity:  # it is visible at the video's end, and may have turned around since its origin
        return abs(inward) >= _LEAST_SLOPE * abs(along)
    return (-inward if side.inner else inward) >= _LEAST_SLOPE * abs(along)


def _is_crossed(line: Segment, side: Side, start: tuple[float, float]) -> bool:
    """Return whether the straight way from `start` to an object's position crosses a line."""
    way = Side(*line.place_of(*start))
    way.move(side.across, side.along)
    return way.between_ends
