"""Counts tracked objects at lines and in zones.

An object's position is the bottom center of its box, or its center. Boxes flicker, so an object changes sides only once
it is a margin beyond a line or a zone's border (hysteresis).

A visit is an object's stay in a zone. It begins only once the object is confirmed as real, and stays open while the
object is hidden. The tracker gives a returning object its id back. If it does not, the visit passes to a new track
that appears nearby, except in jobs of release 0.9.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from zoofleet._video.tracking.checkpoints import restored_object, save_object
from zoofleet._video.tracking.geometry import Polygon, Segment, polygon_of, position_of
from zoofleet._video.tracking.objects import HIDDEN_SECONDS, CountedObject, Side, Visit, is_settled, margin_of
from zoofleet._video.tracking.tracker import MAX_GAP_SECONDS, Step
from zoofleet._wire.levels import REJOINED_OBJECTS, REJOINED_VISITS, WHOLE_TRACKS
from zoofleet.v1 import vision_pb2

__all__ = ["FIRST_MARGIN", "CountedFrame", "Counter", "Sighting"]

FIRST_MARGIN: Final = 0.2
"""A newly seen object is assigned to a side of a line if it is further from the line than this fraction of the
hysteresis margin (`margin_of`). The fraction is small because an object may first appear just before the line."""

_RESUME_SECONDS: Final = 1.0
"""Visits to a zone that begin within this many seconds after a gap in the video are flagged `after_gap`, because the
object may have entered during the gap."""

_MAX_REPAIRS: Final = 100
"""Maximum number of corrective enter or exit events per frame, zone and category. They are emitted if a restored
checkpoint's totals disagree with the number of its tracks inside the zone."""

_MAX_PATH_STEPS: Final = 100
"""Maximum number of steps in which an object's path between two frames is sampled, to test whether it crossed a zone.
"""

_TimedBox: TypeAlias = tuple[Sequence[float], float]

Sighting: TypeAlias = tuple[int, float, str, float, Sequence[float]]
"""One detection of a tracked object: (track id, time in seconds, category, score, box as x0, y0, x1, y1 in pixels)."""


@dataclass(slots=True)
class CountedFrame:
    """The tracker's output for one frame, as input for `Counter`.

    Attributes:
        sightings: the detections of tracked objects, by track id and then by time. A track that got its id in this
            frame may also have boxes from earlier frames.
        missed: the x and y velocity in pixels per second, by id, of each track that has just lost its detection.
        alive: the ids of the tracks that have not ended.
        hidden: the ids of the ended tracks whose objects may still return.
        rejoined: for each id that a new track has taken over in this frame, whether its object kept its course.
        size: the frame's (W, H) in pixels.
        time: the frame's presentation time in seconds.
        intervals: the seconds between the last few frames, ending with this one.
        had_gap: whether the frame comes after a gap in the video.
        faint: the boxes of the tracks that have just ended below the threshold.
    """

    sightings: Sequence[Sighting]
    missed: Mapping[int, Sequence[float]]
    alive: set[int]
    hidden: set[int]
    rejoined: Mapping[int, bool]
    size: tuple[int, int]
    time: float
    intervals: Sequence[float]
    had_gap: bool
    faint: Sequence[Sequence[Step]] = ()


class Counter:
    """Counts one task's line crossings and zone visits in one video. Entries minus exits equal a zone's occupancy.

    Args:
        options: the task's lines and zones, already validated by `check_regions`.
        threshold: the minimum score at which a detection counts as evidence that an object is real.
        level: the job's feature level. Below `REJOINED_VISITS`, each track counts separately, as in release 0.7.

    Attributes:
        resuming_until: zone visits that begin up to this time, in seconds, are flagged `after_gap`.
        objects: the objects by track id, including those of ended tracks whose visits are still open.
        event_tracks: for each event of the last frame, the id of its object's latest track.
        revisions, faint_scores: for the last frame, as in the message `Counts`. Only `DecidingCounter` sets them.
    """

    def __init__(self, options: vision_pb2.VideoTaskOptions, threshold: float, level: int) -> None:
        self.threshold = threshold
        self._rejoins = level >= REJOINED_VISITS
        self._keeps_ids = level >= REJOINED_OBJECTS
        self._passes_visits = level == REJOINED_VISITS or level >= WHOLE_TRACKS
        self._sees_paths = level >= WHOLE_TRACKS
        self._keeps_boxes = bool(options.zones) or level >= WHOLE_TRACKS
        self._lines = {line.name: line for line in options.lines}
        self._zones = {zone.name: zone for zone in options.zones}
        self._size = (0, 0)
        self._segments: list[tuple[str, Segment]] = []
        self._polygons: list[tuple[str, Polygon]] = []
        self._is_centered = options.center_anchor
        self._crossings: dict[tuple[str, str], vision_pb2.LineCount] = {}
        self._stays: dict[tuple[str, str], vision_pb2.ZoneCount] = {}
        self._occupants: dict[tuple[str, str], list[float]] = defaultdict(list)
        """The start time in seconds of each object's ongoing visit, by (zone, category)."""
        self.objects: dict[int, CountedObject] = {}
        self.event_tracks: list[int] = []
        self.revisions: dict[int, vision_pb2.CategoryRevision] = {}
        self.faint_scores: list[float] = []
        self._events: list[vision_pb2.CountEvent] = []
        self._time = 0.0
        self.resuming_until = -math.inf
        self._is_restored = False
        """Whether totals restored from a checkpoint may still need corrective events from `_reconcile_occupancy`."""

    def save(self, track: vision_pb2.TrackState, time: float) -> None:
        """Add the counting state of the object with `track`'s id, if any, to `track`. Times are relative to `time`."""
        if found := self.objects.get(track.track_id):
            save_object(found, track, time, has_box=self._keeps_boxes)

    def restore(
        self, totals: vision_pb2.Counts, tracks: Sequence[vision_pb2.TrackState], state: vision_pb2.TrackingState
    ) -> None:
        """Restore the totals and the objects in `tracks` from a checkpoint. Lines and zones are matched by name."""
        totals = deepcopy(totals)
        self._crossings = {(each.name, each.category): each for each in totals.lines if each.name in self._lines}
        self._stays = {(each.name, each.category): each for each in totals.zones}
        self._is_restored = True
        if state.HasField("exact"):
            self._time, self.resuming_until = state.exact.time_seconds, state.exact.resuming_until_seconds
        # Forget which side of a line objects were on if the line or the anchor point (box center or bottom) has
        # changed. Otherwise the change itself could count as a crossing.
        lines = state.lines if state.center_anchor == self._is_centered else []
        unmoved = {
            line.name for line in lines if line.name in self._lines and _ends(self._lines[line.name]) == _ends(line)
        }
        borders = self._zones.keys() - {line.name for line in state.lines}
        if state.width and state.height:
            self._resize((state.width, state.height))
        for track in tracks:
            found = self.objects[track.track_id] = restored_object(track, unmoved | borders)
            visits = {
                name: visit
                for name, visit in found.visits.items()
                if not visit.inside or (name, visit.category) in self._stays
            }
            found.visits = self._no_visits() | visits
            for name, visit in visits.items():
                if visit.inside:
                    self._occupants[name, visit.category].append(visit.first)

    def update(self, frame: CountedFrame) -> list[vision_pb2.CountEvent]:
        """Process the next frame, and return its line crossing, zone entry and zone exit events."""
        self._time, self._events, self.event_tracks = frame.time, [], []
        was_restored = self._is_restored
        self._is_restored = was_restored and self._reconcile_occupancy()
        if self._is_restored or frame.had_gap:
            self.resuming_until = frame.time + _RESUME_SECONDS
        if frame.size != self._size:
            self._resize(frame.size)
        if was_restored or frame.had_gap:
            self._interrupt_visits(frame)
        if self._zones and len(frame.intervals) == 1:
            self._confirm_first_frame(frame.intervals[0])
        if not (known := frame.alive | frame.hidden if frame.hidden else frame.alive).issuperset(self.objects):
            self._end_objects(known)
        can_pass = self._rejoins and self._zones and not frame.had_gap
        before = {track_id: (each.box, each.seen) for track_id, each in self.objects.items()} if can_pass else {}
        self._note_objects(frame)
        for sighting in frame.sightings:
            track_id, seen, _, _, box = sighting
            found = self.objects[track_id]
            x, y = position_of(box, self._is_centered)
            margin = margin_of(box)
            self._sight(found, sighting, x, y, margin)
            for name, polygon in self._polygons:
                visit = found.visits[name]
                # `visit.measured` caches the signed distance from the zone's border. Recompute it only if the object
                # has moved far enough that it could be within the margin of the border.
                x0, y0, depth = visit.measured
                if abs(x - x0) + abs(y - y0) + margin + 1.0 > abs(depth):
                    depth = polygon.depth(x, y)
                    visit.measured = x, y, depth
                is_past = depth < 0.0 or (self._sees_paths and depth <= min(margin, polygon.reachable))
                if is_past and not visit.inside and track_id in before:
                    self._pass_between_frames(visit, polygon, before[track_id], (box, seen))
                if depth >= 0.0 and visit.inside:
                    visit.last = seen
                elif depth >= 0.0:
                    since = self._border_time(polygon, before.get(track_id), (box, seen), default=seen)
                    self._arrive(name, found, since, seen, is_deep=depth > min(margin, polygon.reachable))
                elif visit.inside or visit.frames:
                    visit.last = self._border_time(polygon, before.get(track_id), (box, seen), default=visit.last)
                    self._depart(name, found, polygon, is_clear=depth < -margin)
                self._settle(name, found, polygon, depth, margin)
            if can_pass:
                before[track_id] = box, seen
        return self._events

    def is_undecided(self, frame: CountedFrame) -> bool:
        """Return whether ending the video at `frame`, the latest one, would add a zone entry or exit (see `finish`)."""
        return any(self._undecided(frame))

    def finish(self, frame: CountedFrame) -> list[vision_pb2.CountEvent]:
        """End the video at `frame`, which was last passed to `update`, and return all events of that frame.

        Objects whose tracks have ended inside a zone exit as lost, and visible objects whose entry was pending enter.
        """
        for name, found in list(self._undecided(frame)):
            if found.visits[name].inside:
                self._exit(name, found, lost=True)
            else:
                self._enter(name, found)
        return self._events

    def _undecided(self, frame: CountedFrame) -> Iterator[tuple[str, CountedObject]]:
        """Yield (zone name, object) for each exit or entry that is still pending, and that `finish` would report.

        An exit is pending if the object's track has ended inside the zone. An entry is pending if the object is visible
        inside the zone, and has passed the margin, but has not been counted yet.
        """
        if not (self._rejoins and self._zones):
            return
        visible = {track_id for track_id, _, _, score, _ in frame.sightings if score >= self.threshold}
        for track_id, found in sorted(self.objects.items()):
            for name, visit in found.visits.items():
                is_lost = visit.inside and track_id not in frame.alive
                is_entering = not visit.inside and visit.is_deep and visit.last == frame.time and track_id in visible
                if is_lost or is_entering:
                    yield name, found

    def add_totals(self, counts: vision_pb2.Counts) -> None:
        """Append the current totals of each line and zone, per category, to `counts`."""
        counts.lines.extend([self._crossings[key] for key in sorted(self._crossings)])
        if self._stays:
            self._count_occupants()
            counts.zones.extend([self._stays[key] for key in sorted(self._stays) if key[0] in self._zones])

    def _count_occupants(self) -> None:
        for key, stay in self._stays.items():
            starts = self._occupants[key]
            stay.occupancy = len(starts)
            stay.current_dwell_seconds = max(0.0, round(self._time - min(starts), 3)) if starts else 0.0

    def _no_visits(self) -> dict[str, Visit]:
        return {name: Visit() for name in self._zones}  # this order determines the order of exit events

    def _resize(self, size: tuple[int, int]) -> None:
        for each in self.objects.values():
            if all(self._size):
                each.rescale(size[0] / self._size[0], size[1] / self._size[1])
            for visit in each.visits.values():
                visit.measured = (0.0, 0.0, 0.0)
        self._size = size
        self._segments = [(name, Segment.of(line, size)) for name, line in self._lines.items()]
        self._polygons = [(name, polygon_of(zone, size)) for name, zone in self._zones.items()]

    def _note_objects(self, frame: CountedFrame) -> None:
        """Create a `CountedObject` for each new track in `frame`.

        If the rules need it, also update each object's last box, whether it is confirmed, and whether it is hidden.
        """
        objects, has_zones = self.objects, bool(self._zones)
        for track_id, is_on_course in frame.rejoined.items():
            # It may be the next object on the same way, so its unseen path crosses no line.
            if not is_on_course and track_id in objects:
                objects[track_id].sides.clear()
        if has_zones and self._keeps_ids and not frame.had_gap:
            self._note_returns(frame)
        interval = frame.intervals[-1] if frame.intervals else 0.0
        for track_id, seen, _, score, box in frame.sightings:
            if (found := objects.get(track_id)) is None:
                found = objects[track_id] = CountedObject(track_id, box, seen, box, seen, visits=self._no_visits())
                found.is_confirmed = not self._rejoins
            if self._keeps_boxes:
                found.box, found.seen = box, seen
                if found.velocity:
                    found.origin, found.appeared, found.velocity = box, seen, ()
                if not found.is_confirmed:
                    found.add_evidence(interval if score >= self.threshold else 0.0)
        for track_id, velocity in frame.missed.items():
            if track_id in objects:  # stored rows may begin in the middle of a track
                objects[track_id].velocity = velocity

    def _note_returns(self, frame: CountedFrame) -> None:
        """Update the objects that reappear in `frame`. If one has passed a zone's border unseen, estimate when."""
        returned = set()
        for track_id, seen, _, _, box in frame.sightings:
            if (found := self.objects.get(track_id)) is None or not found.velocity or track_id in returned:
                continue
            returned.add(track_id)
            if track_id in frame.rejoined:  # the new track may be a flicker, which must not begin or end a visit
                found.is_confirmed, found.evidence = False, 0.0
            start, end = position_of(found.box, self._is_centered), position_of(box, self._is_centered)
            for name, polygon in self._polygons:
                visit, before, after = found.visits[name], polygon.depth(*start), polygon.depth(*end)
                if (before >= 0.0) != (after >= 0.0):
                    time = found.seen + (seen - found.seen) * before / (before - after)
                    if self._sees_paths:  # the nearest border may not be the one that it has passed
                        time = found.seen + (seen - found.seen) * polygon.border_between(start, end)
                    if after < 0.0:
                        visit.last = time
                    elif not (visit.inside or visit.frames):
                        visit.first, visit.frames, visit.after_gap = time, 1, time <= self.resuming_until

    def _confirm_first_frame(self, interval: float) -> None:
        """Credit the objects in the first frame with `interval` seconds of detection, and count any resulting entries.

        This runs at the second frame, because the interval between frames is unknown until then.
        """
        for found in self.objects.values():
            found.add_evidence(interval)
            for name, visit in found.visits.items():
                if found.is_confirmed and visit.is_deep and not visit.inside and name in self._zones:
                    self._enter(name, found)

    def _interrupt_visits(self, frame: CountedFrame) -> None:
        """Update the ongoing zone visits after a gap in the video, or after restoring a checkpoint.

        Visits that span the gap are flagged `after_gap`. A visit ends if its zone was removed, or if its object was
        lost during the gap. An object that is hidden after the gap may have crossed a line in it, which must not count.
        """
        if self._keeps_ids and frame.had_gap:
            for track_id in self.objects.keys() - {sighting[0] for sighting in frame.sightings}:
                self.objects[track_id].sides.clear()
        can_wait = self._rejoins and frame.had_gap and frame.intervals[-1] <= MAX_GAP_SECONDS
        for track_id, found in self.objects.items():
            is_gone = frame.had_gap and track_id not in frame.alive
            if can_wait and (not is_gone or (found.velocity and not any(found.velocity))):
                found.seen, is_gone = frame.time, False  # restart the timeout for hidden objects
            for name, visit in found.visits.items():
                is_removed = name not in self._zones
                visit.after_gap |= visit.inside and (frame.had_gap or is_removed)
                if visit.inside and (is_removed or is_gone):
                    self._exit(name, found)

    def _end_objects(self, alive: set[int]) -> None:
        """Delete the objects whose track ids are not in `alive`, and report their exits from zones.

        An object that vanished inside a zone is kept for `HIDDEN_SECONDS`, because it may reappear, unless the tracker
        has already waited for it.
        """
        for track_id in sorted(self.objects.keys() - alive):
            found = self.objects[track_id]
            names = [name for name, visit in found.visits.items() if visit.inside]
            is_lost = self._rejoins and bool(names) and not found.is_leaving(self._size)
            if not is_lost or self._keeps_ids or self._time - found.seen > HIDDEN_SECONDS:
                for name in names:
                    self._exit(name, found, lost=is_lost)
                del self.objects[track_id]

    def _reconcile_occupancy(self) -> bool:
        """Emit corrective events until entries minus exits equal each zone's occupancy. Return whether any were needed.

        The totals and the occupancy can differ after restoring a checkpoint that lacks some tracks.
        """
        self._count_occupants()
        for (name, category), stay in self._stays.items():
            surplus = stay.enter_count - stay.exit_count - stay.occupancy
            kind = vision_pb2.COUNT_EVENT_TYPE_EXIT if surplus > 0 else vision_pb2.COUNT_EVENT_TYPE_ENTER
            for _ in range(min(abs(surplus), _MAX_REPAIRS)):
                stay.exit_count += surplus > 0
                stay.enter_count += surplus < 0
                self._report(kind, name, 0, category, after_gap=True)
        return bool(self._events)

    def _sight(self, found: CountedObject, sighting: Sighting, x: float, y: float, margin: float) -> None:
        """Count the lines that an object has crossed on its way to (x, y)."""
        _, _, category, score, _ = sighting
        found.votes[category] = found.votes.get(category, 0.0) + score
        for name, line in self._segments:
            across, along = line.place_of(x, y)
            inner = across > 0.0
            if (side := found.sides.get(name)) is None:
                side = found.sides[name] = Side(across, along, inner if abs(across) > FIRST_MARGIN * margin else None)
            side.move(across, along)
            if side.inner != inner and abs(across) > min(margin, self._room(line, x, y, inner=inner)):
                if side.inner is not None and side.between_ends:
                    self._count_crossing(name, found, inner=inner)
                side.inner = inner

    def _room(self, line: Segment, x: float, y: float, *, inner: bool) -> float:
        """Return the pixels from (x, y) to the frame's edge. Boxes are clipped to it, so this limits the margin."""
        (width, height), dx, dy = self._size, line.dx, line.dy
        before, extent, forwards = (y, height, dx > 0) if abs(dx) >= abs(dy) else (x, width, dy < 0)
        return max(extent - before if inner == forwards else before, 0.0)

    def _count_crossing(self, name: str, found: CountedObject, *, inner: bool) -> None:
        category = found.category
        total = self._crossings.setdefault((name, category), vision_pb2.LineCount(name=name, category=category))
        total.in_count += inner
        total.out_count += not inner
        kind = vision_pb2.COUNT_EVENT_TYPE_IN if inner else vision_pb2.COUNT_EVENT_TYPE_OUT
        self._report(kind, name, found.track_id, category)

    def _settle(self, name: str, found: CountedObject, polygon: Polygon, depth: float, margin: float) -> None:
        """Note that an object is `depth` pixels inside zone `name`. Only `DecidingCounter` needs this."""

    def _border_time(self, polygon: Polygon, start: _TimedBox | None, end: _TimedBox, *, default: float) -> float:
        """Return when an object has passed a zone's border between two boxes, or `default` if it has not.

        From its first to its last frame inside, a visit would be one frame interval too short.
        """
        if start is None or not self._sees_paths:
            return default
        first, second = position_of(start[0], self._is_centered), position_of(end[0], self._is_centered)
        if (polygon.depth(*first) >= 0.0) == (polygon.depth(*second) >= 0.0):
            return default
        return start[1] + (end[1] - start[1]) * polygon.border_between(first, second)

    def _arrive(self, name: str, found: CountedObject, since: float, time: float, *, is_deep: bool) -> None:
        """Handle a detection inside zone `name` of an object that has not been counted as entering it yet.

        It has been inside from `since` to `time` seconds. `is_deep` means that it is further inside than the margin.
        """
        visit = found.visits[name]
        if not visit.frames:
            visit.first, visit.after_gap = since, time <= self.resuming_until
        visit.frames += 1
        visit.last = time
        visit.is_deep |= is_deep
        if self._passes_visits and (earlier := self._predecessor(name, found)):
            found.visits[name], earlier.visits[name] = earlier.visits[name], Visit()
            found.visits[name].last = time
        elif found.is_confirmed and (visit.is_deep or is_settled(visit.frames, time - visit.first)):
            self._enter(name, found)

    def _predecessor(self, name: str, found: CountedObject) -> CountedObject | None:
        """Return an object counted as inside zone `name` that is probably the same as `found`, or None.

        The caller transfers that object's visit to `found`, instead of counting a second entry.
        """
        nearest, least = None, 1.0
        for other in self.objects.values():
            visit = other.visits[name]
            if visit.inside and visit.track_id == found.track_id:
                return other  # `other` took over the visit while `found` was hidden
            if visit.inside and other.velocity and (mismatch := found.mismatch(other, self._size)) < least:
                nearest, least = other, mismatch
        return nearest

    def _pass_between_frames(self, visit: Visit, polygon: Polygon, start: _TimedBox, end: _TimedBox) -> None:
        """Detect an object that crossed a zone between two frames, and record that in `visit` as a pending entry.

        The object is assumed to move in a straight line from `start` to `end`, each a (box, time). The line must reach
        further into the zone than the margin.
        """
        (x0, y0), (x1, y1) = position_of(start[0], self._is_centered), position_of(end[0], self._is_centered)
        least_depth, length = min(margin_of(end[0]), polygon.reachable), math.hypot(x1 - x0, y1 - y0)
        if length <= 2 * least_depth or length < -visit.measured[2] - math.dist((x1, y1), visit.measured[:2]):
            return
        if not visit.frames and polygon.depth(x0, y0) >= 0.0:
            return  # the object started inside, in a visit that has ended or passed to another track
        steps = min(math.ceil(2 * length / max(least_depth, 1.0)), _MAX_PATH_STEPS)
        shares = [step / steps for step in range(1, steps)]
        depths = {share: polygon.depth(x0 + share * (x1 - x0), y0 + share * (y1 - y0)) for share in shares}
        if max(depths.values(), default=0.0) > least_depth:
            times = [start[1] + share * (end[1] - start[1]) for share, depth in depths.items() if depth >= 0.0]
            if not visit.frames:
                visit.first, visit.after_gap = times[0], times[0] <= self.resuming_until
            visit.frames, visit.last, visit.is_deep = visit.frames + 1, times[-1], True

    def _depart(self, name: str, found: CountedObject, polygon: Polygon, *, is_clear: bool) -> None:
        """Handle a detection outside zone `name` of an object that was inside it, and report an exit if appropriate.

        `is_clear` means that the object is further outside than the margin.
        """
        visit = found.visits[name]
        if visit.inside:
            # A new track may have taken over the visit of a lost track. It may end the visit only once it is confirmed.
            if is_clear and found.is_confirmed:
                self._exit(name, found)
        elif not visit.is_deep:
            found.visits[name] = Visit()
        elif is_clear:
            # The object left before its entry was counted. If it first appeared outside the zone or has moved far, it
            # is a real object that passed through quickly, so report both an entry and an exit.
            if found.has_moved or polygon.depth(*position_of(found.origin, self._is_centered)) < 0:
                self._enter(name, found)
                self._exit(name, found)
            found.visits[name] = Visit()

    def _enter(self, name: str, found: CountedObject) -> None:
        visit, category = found.visits[name], found.category
        visit.inside, visit.category, visit.track_id = True, category, found.track_id
        self._occupants[name, category].append(visit.first)
        self._stays.setdefault((name, category), vision_pb2.ZoneCount(name=name, category=category)).enter_count += 1
        self._report(vision_pb2.COUNT_EVENT_TYPE_ENTER, name, found.track_id, category, after_gap=visit.after_gap)

    def _exit(self, name: str, found: CountedObject, *, lost: bool = False) -> None:
        visit, found.visits[name] = found.visits[name], Visit()
        dwell = round(visit.last - visit.first, 3)
        self._occupants[name, visit.category].remove(visit.first)
        total = self._stays[name, visit.category]
        total.exit_count += 1
        total.total_dwell_seconds = round(total.total_dwell_seconds + dwell, 3)
        kind = vision_pb2.COUNT_EVENT_TYPE_EXIT
        details = {"dwell_seconds": dwell, "after_gap": visit.after_gap, "lost": lost}
        self._report(kind, name, visit.track_id, visit.category, **details)
        self.event_tracks[-1] = found.track_id

    def _report(
        self, kind: vision_pb2.CountEventType.ValueType, name: str, track_id: int, category: str, **details: Any
    ) -> None:
        self.event_tracks.append(track_id)
        self._events.append(
            vision_pb2.CountEvent(type=kind, name=name, category=category, track_id=track_id, **details)
        )


def _ends(line: vision_pb2.Line) -> tuple[float, float, float, float]:
    return line.start.x, line.start.y, line.end.x, line.end.y
