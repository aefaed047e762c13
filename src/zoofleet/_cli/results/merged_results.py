"""`results.jsonl` when `--skip-done` names the `--out` folder: new results are merged into the earlier ones."""

from __future__ import annotations

import json
import mmap
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from zoofleet._cli.results.output import ResultFile
from zoofleet._formats.earlier_outputs import RESULTS_FILE
from zoofleet._formats.identity import Entry
from zoofleet._formats.json_lines import entries_of
from zoofleet._media.discovery import RESULT_FOLDERS
from zoofleet.errors import NotFoundError


def open_merged(out: Path, earlier: Sequence[Path]) -> MergedResultFile | None:
    """Lock and return the results in `out` if they are among the earlier outputs; otherwise None.

    Raises:
        NotFoundError: they are named, but the folder has no results.
        FailedPreconditionError: another run is writing the file.
    """
    path = out / RESULTS_FILE
    if not {os.path.realpath(out), os.path.realpath(path)} & set(map(os.path.realpath, earlier)):
        return None
    if not path.is_file():  # the lock would create it
        raise NotFoundError(f"cannot read the earlier output {str(out)!r} (--skip-done): it has no {RESULTS_FILE}")
    return MergedResultFile(path)


class MergedResultFile(ResultFile):
    """Appends results. When it is closed, it removes the earlier results of the same items and models.

    Earlier lines stay in place until then, because the scheduler may be reading them and the run may be killed.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._earlier_bytes = 0

    @property
    def has_earlier(self) -> bool:
        """False, because earlier content is never replaced as a whole."""
        return False

    def begin(self) -> None:
        """Complete or remove a last line that a killed run has left."""
        if self._has_begun:
            return
        self._has_begun = True
        if os.fstat(self._file.fileno()).st_size:
            with mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ) as data:
                end = data.rfind(b"\n") + 1
                rest = data[end:]
            if _entries(rest):
                self._file.write(b"\n")
            else:
                self._file.truncate(end)
        self._earlier_bytes = self._file.seek(0, os.SEEK_END)

    def close(self) -> None:
        """Remove the superseded results and their files, and release the lock."""
        try:
            if not self._file.closed and 0 < self._earlier_bytes < self._file.tell():
                self._file.flush()
                self._compact()
        finally:
            super().close()

    def _compact(self) -> None:
        merged = self.path.with_name(f".{self.path.name}.part")
        try:
            with self.path.open("rb") as file, merged.open("wb") as target:
                stale = self._copy_current(file, target)
                target.flush()
                os.fsync(target.fileno())
            shutil.copymode(self.path, merged)
            merged.replace(self.path)
        finally:
            merged.unlink(missing_ok=True)
        for name in stale:
            folder, _, file_name = name.partition("/")
            if folder in RESULT_FOLDERS and "/" not in file_name:
                with suppress(OSError):
                    (self.path.parent / name).unlink()

    def _copy_current(self, file: BinaryIO, target: BinaryIO) -> set[str]:
        """Copy the lines that are not superseded, and return the files that only the others name."""
        file.seek(self._earlier_bytes)
        # By whether the earlier result is an error. An item that never ran, as in a cancelled job, keeps its success.
        renewed: dict[bool, set[int]] = {True: set(), False: set()}
        for line in file:
            for entry in _entries(line):
                renewed[True].update(_keys(entry))
                if entry.digest or not entry.error:
                    renewed[False].update(_keys(entry))
        file.seek(0)
        stale: set[str] = set()
        position = 0
        for line in file:
            position += len(line)
            if position > self._earlier_bytes:
                stale -= _files(line) if stale else set()
            elif any(key in renewed[bool(entry.error)] for entry in _entries(line) for key in _keys(entry)):
                stale |= _files(line)
                continue
            target.write(line)
        return stale


def _entries(line: bytes) -> list[Entry]:
    try:
        return entries_of(line)
    except ValueError:
        return []


def _keys(entry: Entry) -> tuple[int, int]:
    return hash((entry.name, entry.model)), hash((entry.source or entry.name, entry.model))


def _files(line: bytes) -> set[str]:
    with suppress(ValueError):
        record = json.loads(line)
        return {str(record[key]) for key in ("annotated", "label_map", "flow") if key in record}
    return set()
