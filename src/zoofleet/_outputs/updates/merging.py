"""Works out how the results at the end of `results.jsonl` replace earlier ones, and writes the merged file."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import compress
from typing import BinaryIO, Final

from zoofleet._media.discovery import RESULT_FOLDERS
from zoofleet._outputs.json_lines import entries_of, json_line
from zoofleet._outputs.records import RESERVED_KEYS, TYPES_KEY, hints_in, values_in
from zoofleet._outputs.updates.identity import Entry, Replacements
from zoofleet._outputs.updates.precedence import is_conclusive, is_newer, keeps_stored
from zoofleet._outputs.updates.whole_videos import WholeVideo, WholeVideos

_FILE: Final = re.compile(rf'"((?:{"|".join(RESULT_FOLDERS)})/[^"/]+)"'.encode())
_FILE_KEYS: Final = ("annotated", "label_map", "flow")
_JOB_TIME: Final = re.compile(rb'"_job_time": ?(\d{1,20})')


@dataclass(slots=True)
class Run:
    """What a run has added to a folder.

    Attributes:
        offset: the size of `results.jsonl` before it.
        files: the name that each file it wrote would have in an empty folder, by its actual name.
        weights: the digest form of each name of the tenant's custom weights; empty unless it ran some.
        is_complete: whether its last job was collected to the end.
        manifest: the manifest of that job, if it is complete.
        time: when that job was created, in milliseconds. The merge adds it to its records as `_job_time`.
        kept_count: set by the merge: the stored results that stayed although the run has others.
        replaced_count: set by the merge: the stored results that were replaced. A video counts once per model.
    """

    offset: int
    files: dict[str, str] = field(default_factory=dict)
    weights: Mapping[str, str] = field(default_factory=dict)
    is_complete: bool = False
    manifest: str = ""
    time: int = 0
    kept_count: int = 0
    replaced_count: int = 0


def merge(file: BinaryIO, target: BinaryIO, run: Run) -> tuple[dict[str, str], list[str]]:
    """Copy the current results, and return the files to rename and those to delete once `target` is in place.

    `precedence` decides between two results. An item that never ran, or a video that was interrupted, replaces nothing,
    and stays only if nothing is stored. Keys that other tools have added move to the new record.
    """
    new = _Section(file, run.offset, None)
    finished, unfinished = {True: Replacements(), False: Replacements()}, []  # by whether they are conclusive
    for entry, is_finished in new.results(is_complete=run.is_complete):
        if is_finished:
            finished[is_conclusive(entry.error, entry.version, ended_early=not run.is_complete)].add(entry)
        else:
            unfinished.append(entry)
    kept, others = Replacements(), {}
    wanted, known = {(entry.name, entry.model) for entry in unfinished}, Replacements()
    sources = {entry.source for entry in unfinished}

    names_of = cache(lambda model: _names_of(model, run.weights))

    def is_replaced(entry: Entry, line: bytes) -> bool:
        aliases = (entry._replace(model=name) for name in (names_of(entry.model) if run.weights else ()))
        for stored in (entry, *aliases):
            for conclusive in (each for each, results in finished.items() if results.replaces(stored)):
                time = _JOB_TIME.search(line)
                if not keeps_stored(
                    conclusive=conclusive,
                    stored_conclusive=is_conclusive(entry.error, entry.version),
                    stored_is_newer=bool(time and run.time and is_newer(int(time[1]), run.time)),
                ):
                    return True
                kept.add(stored)
                run.kept_count += 1
                return False
        return False

    used: set[str] = set()
    stale = set(run.files)
    replaced_videos: set[Entry] = set()
    for line, entries in _Section(file, 0, run.offset).lines():
        gone = [is_replaced(entry, line) for entry in entries]
        if True in gone:
            record = _record(line)
            if record.get("video"):
                replaced_videos.update(compress(entries, gone))
            else:
                run.replaced_count += 1
            hints = hints_in(record)
            if keys := [
                key for key in record if key not in RESERVED_KEYS and (record[key] is not None or key in hints)
            ]:
                others[entries[gone.index(True)].identity, record.get("frame")] = values_in(record, keys)
            if all(gone):
                stale.update(own_files(line))
                continue
            line = _without(line, gone)
        elif run.manifest and entries and not entries[0].source and _is_error_of(line, run.manifest):
            continue  # the run has repeated all errors of its manifest that still hold
        if unfinished:
            for entry in entries:
                if (entry.name, entry.model) in wanted or entry.source in sources:
                    known.add(entry)
        used.update(_files(line))
        target.write(line)
    run.replaced_count += len(replaced_videos)

    renames: dict[str, str] = {}
    dropped = {entry for entry in unfinished if known.replaces(entry)}
    for line, entries in new.lines():
        if dropped and entries and dropped.issuperset(entries):
            continue
        if run.kept_count and True in (gone := [kept.replaces(entry) for entry in entries]):
            if all(gone):
                continue
            line = _without(line, gone)
        if others and entries:
            record = _record(line)
            if added := others.get((entries[0].identity, record.get("frame")), {}):
                added = values_in(added, (key for key in added if key not in record and key != TYPES_KEY))
                hints = hints_in(record) | hints_in(added)
                line = json_line({**record, **added, **({TYPES_KEY: hints} if hints else {})}).encode()
        if run.time and entries and line.endswith(b"}\n"):
            line = b'%s,"_job_time":%d}\n' % (line[:-2], run.time)
        for name in _files(line):
            preferred = run.files.get(name, name)
            if preferred not in used and preferred not in run.files and name in run.files:
                renames[name] = preferred
                line = line.replace(f'"{name}"'.encode(), f'"{preferred}"'.encode())
            used.update((name, renames.get(name, name)))
        target.write(line)
    return renames, sorted(stale - used)


def copy_finished(
    file: BinaryIO, target: BinaryIO, is_wanted: Callable[[Entry], bool], exists: Callable[[str], bool]
) -> tuple[int, int]:
    """Copy the wanted successes whose files exist, and of videos only whole ones.

    Returns:
        The number of these results, in which a video counts once per model, and that of their annotated images.
    """
    section = _Section(file, 0, None)
    incomplete = {
        each for line, entries in section.lines() if not all(map(exists, own_files(line))) for each in entries
    }
    count, pictures, videos = 0, 0, set()
    for line, entries in section.lines():
        if entries and all(
            each.source and not each.error and each not in incomplete and is_wanted(each) for each in entries
        ):
            target.write(line)
            if line.startswith(b'{"video":'):
                videos.update(entries)
            else:
                count += 1
                pictures += b'"annotated":' in line
    return count + len(videos), pictures


class _Section:
    """The lines between two offsets of the file, each with the results that it is a part of."""

    def __init__(self, file: BinaryIO, start: int, end: int | None) -> None:
        self._file, self._start, self._end = file, start, end
        # A frame's identity is known only from the last one of its video.
        videos = WholeVideos(in_order=True)
        self._frames: list[WholeVideo] = [
            videos.add(entry)
            for line in self._read()
            if not line.startswith(b'{"item":')
            for entry in _entries(line)
            if entry.frame is not None
        ]
        self._videos = videos.all

    def _read(self) -> Iterator[bytes]:
        position = self._file.seek(self._start)
        for line in self._file:
            position += len(line)
            if self._end is not None and position > self._end:
                return
            yield line

    def lines(self) -> Iterator[tuple[bytes, list[Entry]]]:
        frames = iter(self._frames)
        for line in self._read():
            entries = _entries(line)
            if entries and entries[0].frame is not None:
                entries = [next(frames).entry for _ in entries]
            yield line, entries

    def results(self, *, is_complete: bool) -> Iterator[tuple[Entry, bool]]:
        """Yield each result, and whether it is final."""
        for line in self._read():
            yield from ((entry, not entry.never_ran) for entry in _entries(line) if entry.frame is None)
        for video in self._videos:
            yield video.entry, not video.entry.never_ran and (video.has_end or is_complete)


def _names_of(model: str, weights: Mapping[str, str]) -> list[str]:
    """Return the names that a stored model may have today.

    Releases up to 0.3 recorded custom weights only by their digest. If that has no name now, it counts as an earlier
    version of any weights for its builder.
    """
    builder, is_digest, _ = model.partition("@sha256:")
    if not is_digest:
        return []
    held = [name for name, pinned in weights.items() if pinned == model]
    return held or [name for name in weights if name.startswith(f"{builder}@")]


def _entries(line: bytes) -> list[Entry]:
    try:
        return entries_of(line)
    except ValueError:
        return []


def _record(line: bytes) -> Mapping[str, object]:
    with suppress(ValueError):
        return dict(json.loads(line))
    return {}


def _is_error_of(line: bytes, manifest: str) -> bool:
    record = _record(line)
    return record.get("manifest") == manifest and ("error" in record or "results" in record)


def _without(line: bytes, gone: list[bool]) -> bytes:
    """Return a frame's line without some of its results."""
    record = json.loads(line)
    record["results"] = [result for result, is_gone in zip(record["results"], gone, strict=True) if not is_gone]
    return json_line(record).encode()


def _files(line: bytes) -> list[str]:
    """Return the files that a line names, and any other text that looks like one."""
    # Tools such as pandas and jq may have rewritten the file with escapes.
    has_escapes = b"\\" in line and (b"\\/" in line or b"\\u" in line)  # one byte is found many times faster
    text = json_line(_record(line)).encode() if has_escapes else line
    return [name.decode(errors="replace") for name in _FILE.findall(text)]


def own_files(line: bytes) -> list[str]:
    if not (names := _files(line)):
        return []
    record = _record(line)
    results = record.get("results")
    owners = [record, *results] if isinstance(results, list) else [record]
    return [name for name in names if any(owner.get(key) == name for owner in owners for key in _FILE_KEYS)]
