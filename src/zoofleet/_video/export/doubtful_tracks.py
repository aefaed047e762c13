"""Finds the signs that a detector has drawn one box around two objects, which then count as one."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Any, Final, NamedTuple, TypeAlias

from zoofleet._terminal.console import counted
from zoofleet._video.footage.findings import clock
from zoofleet._video.reports.stored_tracks import TrackedFile
from zoofleet._video.tracking.geometry import EDGE_SHARE, center_of, edge_rooms, sides_of, touching
from zoofleet._video.tracking.objects import HIDDEN_SECONDS

_Box: TypeAlias = Sequence[float]
_Row: TypeAlias = Mapping[str, Any]

_MIN_SHARE: Final = 0.03
"""A line or zone gets a warning if its doubtful tracks amount to this fraction of its crossings or entries."""

_MARGIN_SECONDS: Final = 0.25
"""The tolerance of a crossing's time, because an object counts only once it has passed the margin."""

_STAY_SECONDS: Final = 1.0
"""An object has hidden another only if it stays in view this much longer. Otherwise both may have gone the same way."""

_HIDDEN: Final = (
    "the line {name!r} may have missed {objects} that crossed it behind another, such as {example}; put the line where "
    "the camera sees objects apart"
)
_TURNED: Final = (
    "in the zone {name!r}, {objects} turned around at the frame's edge, such as {example}; such a track can be one "
    "object that left and another that came in, so keep the zone away from the edge to count both visits"
)
_CUT: Final = (
    "in the zone {name!r}, {objects} vanished behind another, such as {example}; such a dwell time is too short, so "
    "leave out the exits that events.csv marks as lost"
)


class _End(NamedTuple):
    """The first or last box of a track, and the boxes that touch it, by their track IDs."""

    pts: float
    box: _Box
    neighbors: Mapping[int, _Box]


@dataclass(slots=True)
class _Track:
    """`contacts` has the first pts at which the track touched each edge of the frame, by its index in `edge_rooms`."""

    first: _End
    last: _End
    contacts: dict[int, float] = field(default_factory=dict)


class _FileTracks:
    """The tracks of one task in one video file, whose frames are `size` = (W, H) pixels."""

    def __init__(self, size: Sequence[int]) -> None:
        self.tracks: dict[int, _Track] = {}
        self._size = size
        self._pts, self._boxes = 0.0, dict[int, _Box]()

    def add(self, pts: float, boxes: dict[int, _Box]) -> None:
        """Add a frame's boxes, by their track IDs."""
        continued = self._boxes.keys() & boxes.keys() if pts > self._pts else set()
        self._note_ends(self._boxes.keys() - continued)
        self._pts, self._boxes = pts, boxes
        self._note_ends(boxes.keys() - continued)
        for track_id, box in boxes.items():
            if (room := min(rooms := edge_rooms(box, self._size))) <= EDGE_SHARE:
                contacts, edge = self.tracks[track_id].contacts, rooms.index(room)
                contacts[edge] = min(pts, contacts.get(edge, pts))

    def hidden_crossings(self, track_id: int, events: Mapping[int, Sequence[_Row]]) -> dict[str, float]:
        """Return the lines that a track may have crossed behind another object, each with a pts that shows both.

        Such a track emerges beside an object that has just crossed, or vanishes beside one that is about to cross. Both
        move the same way.
        """
        track, found = self.tracks[track_id], {}
        if math.dist(center_of(track.first.box), center_of(track.last.box)) < max(sides_of(track.first.box)):
            return {}
        own = {each["name"] for each in events.get(track_id, ())}
        for end, sign in ((track.first, 1), (track.last, -1)):
            for other_id, box in end.neighbors.items():
                other = self.tracks[other_id]
                way = (other.first.box, box) if sign > 0 else (box, other.last.box)
                for event in events.get(other_id, ()) if _is_parallel(way, (track.first.box, track.last.box)) else ():
                    is_near = -_MARGIN_SECONDS < sign * (end.pts - event["pts"]) <= HIDDEN_SECONDS
                    if is_near and event["type"] in ("in", "out") and event["name"] not in own:
                        found[event["name"]] = end.pts
        return found

    def turns(self, track_id: int, events: Mapping[int, Sequence[_Row]]) -> dict[str, float]:
        """Return the zones in which a track went to the frame's edge and back in one visit, each with the pts there."""
        track, found = self.tracks[track_id], dict[str, float]()
        for edge, pts in track.contacts.items():
            if all(edge_rooms(end.box, self._size)[edge] >= 1 for end in (track.first, track.last)):
                own = events.get(track_id, ())
                latest = {each["name"]: each["type"] for each in own if each["pts"] <= pts}
                later = {each["name"] for each in own if each["pts"] > pts and each["type"] == "enter"}
                found |= {name: pts for name, kind in latest.items() if kind == "enter" and name not in later}
        return found

    def cut_visits(self, track_id: int, events: Mapping[int, Sequence[_Row]]) -> dict[str, float]:
        """Return the zones in which a track was lost beside an object that stayed in view, each with its last pts."""
        last = self.tracks[track_id].last
        if not any(self.tracks[other_id].last.pts > last.pts + _STAY_SECONDS for other_id in last.neighbors):
            return {}
        return {each["name"]: last.pts for each in events.get(track_id, ()) if each["lost"]}

    def _note_ends(self, track_ids: Iterable[int]) -> None:
        for track_id in track_ids:
            box, ids, boxes = self._boxes[track_id], list(self._boxes), list(self._boxes.values())
            end = _End(self._pts, box, {ids[at]: boxes[at] for at in touching(box, boxes) if ids[at] != track_id})
            track = self.tracks.setdefault(track_id, _Track(end, end))
            if end.pts < track.first.pts:
                track.first = end
            elif end.pts > track.last.pts:
                track.last = end


class DoubtfulTracks:
    """Collects the ends of tracks from result records in any order. Memory grows with the tracks."""

    def __init__(self) -> None:
        self._files: dict[TrackedFile, _FileTracks] = {}

    def add(self, file: TrackedFile, record: _Row) -> None:
        """Add a record of `file`. It is ignored unless its task counts."""
        if record.get("events") is None or not (record.get("track_ids") and record.get("image_size")):
            return
        if file not in self._files:
            self._files[file] = _FileTracks(record["image_size"][::-1])
        pairs = zip(record["track_ids"], record["boxes"], strict=False)
        self._files[file].add(record.get("pts") or 0.0, {track_id: box for track_id, box in pairs if track_id})

    def warnings(self, events: Sequence[_Row]) -> Iterator[str]:
        """Yield a warning for each line or zone with many doubtful tracks. `events` are the rows of `event_rows`."""
        by_track: dict[tuple[str, str], dict[int, list[_Row]]] = defaultdict(lambda: defaultdict(list))
        totals: dict[tuple[str, str], int] = defaultdict(int)
        for event in events:
            by_track[event["video"], event["model"]][event.get("track_id", 0)].append(event)
            totals[event["name"], event["model"]] += event["type"] != "exit"
        doubts = defaultdict(list)
        for file, tracks in self._files.items():
            tracks.add(math.inf, {})  # ends the tracks of the last frame
            checks = {_HIDDEN: tracks.hidden_crossings, _TURNED: tracks.turns, _CUT: tracks.cut_visits}
            for track_id, (text, check) in product(tracks.tracks, checks.items()):
                for name, pts in check(track_id, by_track[file.video, file.origin.model]).items():
                    doubts[name, file.origin.model, text].append((file.video, pts, track_id))
        has_one_model = len({file.origin.model for file in self._files}) == 1
        for (name, model, text), places in sorted(doubts.items()):
            if len(places) >= _MIN_SHARE * totals[name, model]:
                video, pts, track_id = min(places)
                example = f"track {track_id}{'' if has_one_model else f' of {model}'} in {video} at {clock(pts)}"
                yield text.format(name=name, objects=counted(len(places), "object"), example=example)


def _is_parallel(first: tuple[_Box, _Box], second: tuple[_Box, _Box]) -> bool:
    """Return whether two moves, each from one box to another, differ in direction by less than 45 degrees."""
    (x0, y0), (x1, y1), (u0, v0), (u1, v1) = map(center_of, (*first, *second))
    dx, dy, du, dv = x1 - x0, y1 - y0, u1 - u0, v1 - v0
    return dx * du + dy * dv > abs(dx * dv - dy * du)
