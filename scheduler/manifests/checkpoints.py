"""Finds where each camera of a recording resumes, from the checkpoints in the job's table.

A checkpoint is a value in the last row of a file and model, so it is committed, restored and deleted with the rows that
it stands for. Each piece of footage names the one that it continues. A camera runs again from the first file that is
new, has changed, or no longer follows the file that it continued.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from google.protobuf.message import DecodeError

from zoofleet._inputs.ranges import RangeItem
from zoofleet._inputs.reading.guard import WITHIN_BUDGET
from zoofleet._inputs.videos import video_of
from zoofleet._media.discovery import FileKind
from zoofleet._outputs.delta.log import CHECKPOINT, KEY, MANIFEST, DataFile, Snapshot, has_table, read_snapshot
from zoofleet._outputs.guard import Charge
from zoofleet._outputs.updates.identity import ITEM_DIGITS, covers_content, model_name_of
from zoofleet._storage.calls import progress
from zoofleet._storage.folder_files import FolderFiles
from zoofleet._storage.storage import Storage
from zoofleet._values.layouts import CAMERA
from zoofleet._values.recordings import ROUNDING, clock_limits, limits_in, recording_digest
from zoofleet._values.video_names import camera_of, named_time, order_of, series_of
from zoofleet._wire.sources import uri_name
from zoofleet.errors import FailedPreconditionError
from zoofleet.v1 import jobs_pb2, vision_pb2
from zoofleet.v1.video_ranges_pb2 import Footage, IndexHandover, RecordingCheckpoint, SpanHandover

_CHECKPOINT_BYTES: Final = 1024
"""Memory per checkpoint, beyond its footage."""

_OLD_CHECKPOINTS: Final = 1000
"""Checkpoints before a camera's first file that are collected before all but the latest half are dropped."""

_STALE_WARNING: Final = (
    "the table has footage after {!r} that this job does not cover, so its tracks and running totals do not "
    "continue the new results; to update them, run the job on all later files too"
)
_RESTART_WARNING: Final = "the table no longer has the footage before {!r}, so tracks and totals start again there"
_GROWN_WARNING: Final = (
    "{!r} has changed, and may now have frames before the time range that no job has analyzed; to add them, pass an "
    "earlier --since"
)


@dataclass(frozen=True, slots=True)
class ArchiveFile:
    """A video of a manifest.

    Attributes:
        time: the time in its name, in seconds since the epoch.
        is_marginal: whether its name is just outside the time range.
    """

    listed: RangeItem
    name: str
    source: str
    version: str
    time: float | None
    is_marginal: bool = False

    @classmethod
    def of(cls, listed: RangeItem, options: vision_pb2.Recording) -> ArchiveFile:
        """Make one of a listed item."""
        item, _ = video_of(listed)
        name = item.item_id
        return cls(listed, name, item.source.name or name, item.source.version, named_time(name, options))

    @property
    def done_reason(self) -> FileKind:
        """Why it is skipped if the table has it."""
        return FileKind.DONE if covers_content(self.version) else FileKind.DONE_BY_NAME


@dataclass(frozen=True, slots=True)
class Resumption:
    """The places of consecutive files of a camera that must run, and the serialized `IndexHandover` before them."""

    places: range
    handover: bytes = b""


@dataclass(slots=True, eq=False)
class _Checkpoint:
    """The checkpoints of all tasks after one file.

    Attributes:
        footage: what they cover, serialized, which takes a fraction of the memory.
        time: the stated time of the last file; infinite if it is unknown.
        files: the data file that has the checkpoint of each task.
    """

    footage: list[bytes]
    manifest: str
    time: float
    files: dict[int, DataFile] = field(default_factory=dict)
    is_incomplete: bool = False


_Piece = tuple[bytes, _Checkpoint]
"""Serialized footage, and the checkpoint that covers it."""

_ParsedPieces = list[tuple[Footage, _Checkpoint]]


def find_resumptions(
    storage: Storage,
    spec: jobs_pb2.Job,
    cameras: Mapping[str, Sequence[ArchiveFile]],
    charge: Charge,
    warn: Callable[[str], None],
) -> dict[str, list[Resumption]]:
    """Return where the cameras resume that the job's table knows, given their files in order. This blocks.

    Raises:
        FailedPreconditionError: the table has the same footage under another name.
        ZoofleetError: the table cannot be read.
    """
    folder = FolderFiles(storage, spec.output.uri)
    if not has_table(folder.open, folder.list):
        return {}
    with read_snapshot(folder.open, folder.list, WITHIN_BUDGET) as snapshot:
        if CHECKPOINT not in snapshot.schema.names:
            return {}
        table = _Table(snapshot, spec)
        return {
            camera: list(_Walk(spec, cameras[camera], checkpoints, warn).resumptions(table))
            for camera, checkpoints in table.checkpoints(cameras, charge).items()
        }


class _Table:
    """The checkpoints that a table has for the tasks of a job."""

    def __init__(self, snapshot: Snapshot, spec: jobs_pb2.Job) -> None:
        from zoofleet._outputs.delta.data_files import model_part

        self._snapshot = snapshot
        self._layout = spec.tasks[0].video.recording.layout
        self._places = {
            (model_part(model_name_of(task)), recording_digest(task)): place for place, task in enumerate(spec.tasks)
        }

    def checkpoints(self, cameras: Mapping[str, Sequence[ArchiveFile]], charge: Charge) -> dict[str, list[_Checkpoint]]:
        """Return those that all tasks have, by camera. Memory does not grow with footage before the given files."""
        starts = {camera: min(file.time or -math.inf for file in files) for camera, files in cameras.items()}
        recent: dict[str, dict[str, _Checkpoint]] = defaultdict(dict)
        old: dict[str, dict[str, _Checkpoint]] = defaultdict(dict)
        for file in self._snapshot.files:
            for place, stored, manifest in self._read(file):
                last = stored.footage[-1]
                if (camera := camera_of(last.video, self._layout)) not in cameras:
                    continue
                is_named = last.placement.is_named and last.placement.frame_count
                time = last.placement.stated_time.seconds if is_named else math.inf
                found = (old if time < starts[camera] else recent)[camera]
                if last.id not in found:
                    found[last.id] = _Checkpoint([each.SerializeToString() for each in stored.footage], manifest, time)
                    if time >= starts[camera]:
                        charge(_CHECKPOINT_BYTES + sum(map(len, found[last.id].footage)))
                found[last.id].files[place] = file
                found[last.id].is_incomplete |= stored.is_incomplete
                if len(old[camera]) > _OLD_CHECKPOINTS:
                    by_time = sorted(old[camera].items(), key=lambda each: each[1].time)
                    old[camera] = dict(by_time[_OLD_CHECKPOINTS // 2 :])
        return {
            camera: [each for each in (old[camera] | recent[camera]).values() if len(each.files) == len(self._places)]
            for camera in cameras
        }

    def handover(self, checkpoint: _Checkpoint) -> SpanHandover:
        """Read the tracks and totals of a checkpoint."""
        wanted = Footage.FromString(checkpoint.footage[-1]).id
        states: dict[int, bytes] = {}
        for file in set(checkpoint.files.values()):
            states |= {place: stored.state for place, stored, _ in self._read(file) if stored.footage[-1].id == wanted}
        return SpanHandover(states=[vision_pb2.RecordingState.FromString(states[place]) for place in sorted(states)])

    def _read(self, file: DataFile) -> Iterator[tuple[int, RecordingCheckpoint, str]]:
        for rows in self._snapshot.batches(file, (CHECKPOINT, KEY, MANIFEST)):
            progress()
            for row in rows.filter(rows[CHECKPOINT].is_valid()).to_pylist():
                with suppress(DecodeError):  # then its file runs again
                    stored = RecordingCheckpoint.FromString(row[CHECKPOINT])
                    place = self._places.get(((row[KEY] or "")[ITEM_DIGITS:], stored.task_digest))
                    if place is not None and stored.footage:
                        yield place, stored, row[MANIFEST] or ""


class _Walk:
    """Compares one camera's files with its stored footage, from the earliest on."""

    def __init__(
        self,
        spec: jobs_pb2.Job,
        files: Sequence[ArchiveFile],
        checkpoints: Sequence[_Checkpoint],
        warn: Callable[[str], None],
    ) -> None:
        self._warn = warn
        self._options = spec.tasks[0].video.recording
        self._files = files
        self._spec = spec
        self._listed = {file.source: file for file in files}
        self._pieces: dict[str, list[_Piece]] = defaultdict(list)
        self._names: dict[str, str] = {}
        for checkpoint in self._own(checkpoints, uri_name(spec.manifest_uri)):
            for data in checkpoint.footage:
                footage = Footage.FromString(data)
                self._pieces[footage.source].append((data, checkpoint))
                self._names[footage.source] = footage.video
        self._head: _Checkpoint | None = None
        self._first = 0
        """The latest checkpoint that holds, and the place of the first file that runs after it."""
        self._ids: set[str] = set()
        """The footage that the next one may continue. Any if empty, because old rows may have been deleted."""

    def resumptions(self, table: _Table) -> Iterator[Resumption]:
        """Yield what must run. Footage that only the table has cannot run again, so later files still continue it."""
        place, changed = 0, None
        for source in self._in_order():
            progress()
            if source in self._listed:
                if changed is None and not self._advance_over(self._files[place], place):
                    changed = place
                place += 1
                continue
            pieces = self._footage_of(source)
            if changed is not None and any(_ends(*piece) for piece in pieces):
                if not all(file.is_marginal for file in self._files[changed:place]):
                    self._warn(_STALE_WARNING.format(self._files[changed].name))
                yield Resumption(range(self._first, place), self._handover(table))
                changed = None
            for piece in pieces:
                self._accept(*piece, place)
        if changed is not None:
            yield Resumption(range(self._first, place), self._handover(table))

    def _handover(self, table: _Table) -> bytes:
        if self._head is None:
            if any(footage.previous_id for footage, _ in self._footage_of(self._files[0].source)[:1]):
                self._warn(_RESTART_WARNING.format(self._files[0].name))
            return b""
        last = Footage.FromString(self._head.footage[-1])
        handover = IndexHandover(placement=last.placement, last=last)
        handover.start = table.handover(self._head).SerializeToString()
        if last.source in self._listed:
            handover.item.CopyFrom(video_of(self._listed[last.source].listed)[0])
        return handover.SerializeToString()

    def _own(self, checkpoints: Sequence[_Checkpoint], manifest: str) -> Sequence[_Checkpoint]:
        """Without camera names, a recording is what this manifest, or one with the same series of files, has stored."""
        if CAMERA in self._options.layout:
            return checkpoints
        series, manifests = {series_of(file.source) for file in self._files if file.time is not None}, {manifest}
        for checkpoint in checkpoints:
            source = Footage.FromString(checkpoint.footage[-1]).source
            if checkpoint.manifest not in manifests and (source in self._listed or series_of(source) in series):
                manifests.add(checkpoint.manifest)
        return [each for each in checkpoints if each.manifest in manifests]

    def _in_order(self) -> list[str]:
        """Return the sources of the files, and among them those that only the table has."""
        listed = [file.source for file in self._files]
        others = self._without_renamed(self._names.keys() - self._listed.keys())
        if not others:
            return listed
        names = self._names | {file.source: file.name for file in self._files}

        def order(source: str) -> Any:
            return order_of(names[source], self._options.layout)

        merged = sorted([*listed, *others], key=order)
        # A list in another order does not tell where the others belong.
        return merged if [source for source in merged if source in self._listed] == listed else listed

    def _without_renamed(self, others: Collection[str]) -> list[str]:
        """Refuse a file that the table has under another name, unless the job prunes that."""
        by_time = {file.time: file for file in self._files} if self._options.layout else {}
        kept = []
        for source in others:
            if (file := by_time.get(named_time(self._names[source], self._options))) is None:
                kept.append(source)
            elif not self._prunes(source):
                raise FailedPreconditionError(
                    f"{file.source!r} has the same camera and time as {source!r} in the table, so it would be counted "
                    "twice; restore its path, delete the other's rows, or use another table"
                )
        return kept

    def _prunes(self, source: str) -> bool:
        """Return whether the job removes the rows of a file that it does not list."""
        output, manifest = self._spec.output, uri_name(self._spec.manifest_uri)
        is_own = all(checkpoint.manifest == manifest for _, checkpoint in self._pieces[source])
        return output.prune_all or (output.prune and is_own)

    def _footage_of(self, source: str) -> _ParsedPieces:
        pieces = [(Footage.FromString(data), checkpoint) for data, checkpoint in self._pieces.get(source, ())]
        return sorted(pieces, key=lambda piece: piece[0].since_seconds)

    def _advance_over(self, file: ArchiveFile, place: int) -> bool:
        """Advance over the stored footage of a file that stays, and return whether none of the file must run."""
        pieces = self._footage_of(file.source)
        self._warn_if_grown(file, pieces)
        before, inside = self._split_by_range(pieces)
        for piece in before:
            self._accept(*piece, place)
        current = [each for each, checkpoint in pieces if each.version == file.version and not checkpoint.is_incomplete]
        if not (self._covers(file, current) and self._is_continuous(inside, current)):
            return False
        self._accept_file(file, inside, place)
        return True

    def _warn_if_grown(self, file: ArchiveFile, pieces: _ParsedPieces) -> None:
        for footage, _ in pieces:
            if footage.id and footage.version != file.version and self._ended_before_range(footage, file):
                self._warn(_GROWN_WARNING.format(file.name))

    def _split_by_range(self, pieces: _ParsedPieces) -> tuple[_ParsedPieces, _ParsedPieces]:
        """Return the footage before the job's time range, and that inside it. An unreadable file counts as inside."""
        before, inside = [], []
        for footage, checkpoint in pieces:
            since, until = limits_in(footage.placement, self._options)
            is_readable = bool(footage.placement.frame_count)
            if is_readable and min(footage.until_seconds, footage.placement.duration_seconds) <= since + ROUNDING:
                before.append((footage, checkpoint))
            elif footage.id and (not is_readable or footage.since_seconds < until - ROUNDING):
                inside.append((footage, checkpoint))
        return before, inside

    def _is_continuous(self, pieces: _ParsedPieces, current: Sequence[Footage]) -> bool:
        """Return whether each piece is current and continues the one before it, starting at the accepted footage."""
        ids = self._ids
        for footage, _ in pieces:
            if footage not in current or (ids and footage.previous_id not in ids):
                return False
            ids = {footage.id}
        return True

    def _accept_file(self, file: ArchiveFile, pieces: _ParsedPieces, place: int) -> None:
        """Accept a finished file's footage in the time range. The next file must continue the last piece."""
        for footage, checkpoint in pieces:
            self._accept(footage, checkpoint, place)
            self._ids = {footage.id}
        if self._head is not None and Footage.FromString(self._head.footage[-1]).source == file.source:
            self._first = place + 1

    def _ended_before_range(self, footage: Footage, file: ArchiveFile) -> bool:
        """Return whether an earlier version of a file had no more frames when the time range began."""
        if not footage.placement.frame_count:
            return file.time is not None and file.time < clock_limits(self._options)[0]
        since, _ = limits_in(footage.placement, self._options)
        return footage.until_seconds == math.inf and footage.placement.duration_seconds < since - ROUNDING

    def _covers(self, file: ArchiveFile, footage: Sequence[Footage]) -> bool:
        if not footage:
            return False
        placement = footage[-1].placement
        if not placement.frame_count:
            return file.is_marginal or any(each.id for each in footage)
        since, until = limits_in(placement, self._options)
        reached = max(since, 0.0)
        for each in footage:
            if each.since_seconds <= reached + ROUNDING:
                reached = max(reached, each.until_seconds)
        return reached >= min(until, placement.duration_seconds) - ROUNDING

    def _accept(self, footage: Footage, checkpoint: _Checkpoint, next_place: int) -> None:
        if footage.id:
            self._ids.add(footage.id)
        if _ends(footage, checkpoint):
            self._head, self._first = checkpoint, next_place


def _ends(footage: Footage, checkpoint: _Checkpoint) -> bool:
    """Return whether a checkpoint has the state right after some of its footage."""
    return footage.id == Footage.FromString(checkpoint.footage[-1]).id
