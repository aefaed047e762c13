"""A table's folder: checks it, writes data files, and commits changes against other writers."""

from __future__ import annotations

import hashlib
import io
import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import pyarrow as pa
from pyarrow import parquet

from zoofleet._formats.base import Layout
from zoofleet._formats.delta_log import KEY, DataFile, Snapshot, check_keys, first_commit, has_table, read_snapshot
from zoofleet._formats.identity import ENTRY_KEYS
from zoofleet._formats.records import column_keys
from zoofleet._serving.reading.guard import WITHIN_BUDGET
from zoofleet.errors import AbortedError, AlreadyExistsError, ZoofleetError
from zoofleet.scheduler.outputs.delta.rows import KEY_COLUMNS, Mask, table_schema
from zoofleet.scheduler.outputs.folder import TABLE_FILES, Folder

_FILE_BYTES: Final = 32 * 1024 * 1024
"""Bytes of rows in memory at which a rewritten file is split."""

_ATTEMPTS: Final = 10
_ATTACHMENTS: Final = ("label_map", "flow")
_ATTACHMENT: Final = re.compile(rf"{TABLE_FILES}/(?:label_maps|flows)/[\w-][\w.-]{{,1024}}", re.ASCII)


@dataclass(slots=True)
class Change:
    """What one commit does.

    Attributes:
        added: the data files that it adds.
        removed: those that it removes.
        note: a number that is stored with the transaction.
        scratch: the files written for this attempt, which are deleted if another writer commits first.
        obsolete: the files that are deleted after the commit.
        removed_rows: the rows that it replaces or removes.
    """

    added: list[DataFile] = field(default_factory=list)
    removed: list[DataFile] = field(default_factory=list)
    note: int = 0
    scratch: list[str] = field(default_factory=list)
    obsolete: list[str] = field(default_factory=list)
    removed_rows: int = 0


class Table:
    """The table of one job. Its methods block, and raise what those of `Storage` and `read_snapshot` raise.

    Args:
        folder: the table's folder.
        layout: the job's layout.
        report: called with the outcome of each commit, and its change.
    """

    def __init__(self, folder: Folder, layout: Layout, report: Callable[[str, Change], None] | None = None) -> None:
        self.folder = folder
        self.schema = table_schema(layout)
        keys = column_keys(tuple(column.name for column in layout.columns))
        self._untyped = {key for key, column in zip(keys, layout.columns, strict=True) if not column.type}
        self._report = report or (lambda *_: None)

    def check(self, *, rows: bool = False) -> bool:
        """Return whether the table exists. With `rows`, also look for rows of another writer.

        Raises:
            AlreadyExistsError: the folder has other files, or the table has other columns or another writer's rows.
        """
        if not has_table(self.folder.open):
            other = self.folder.any_file()
            if other is None:
                return False
            if not has_table(self.folder.open):  # unless it was created just now
                raise AlreadyExistsError(f"it has {other[:200]!r}, but no Delta table; choose an empty folder")
        with read_snapshot(self.folder.open, WITHIN_BUDGET) as snapshot:
            self._check_columns(snapshot.schema)
            for file in snapshot.files if rows else ():
                for batch in snapshot.batches(file, [KEY]):
                    check_keys(batch)
        return True

    def ensure(self) -> None:
        """Create the table unless it exists, or raise as `check` does."""
        if not self.check() and not self.folder.create(*first_commit(self.schema)):
            self.check()

    def _check_columns(self, found: pa.Schema) -> None:
        ours, theirs = ({each.name: each.type for each in schema} for schema in (self.schema, found))
        for name in (*ours, *theirs):
            if name not in theirs:
                problem = f"it lacks the job's column {name!r}"
            elif name not in ours:
                problem = f"it has the column {name[:200]!r}, which the job lacks"
            elif ours[name] != theirs[name] and name not in self._untyped:
                problem = f"its column {name!r} has the type {theirs[name]}, but the job's has {ours[name]}"
            else:
                continue
            raise AlreadyExistsError(
                f"{problem}; pass the table's pass-through columns with --column NAME:TYPE, or choose an empty folder"
            )

    def write_file(self, batches: Iterable[Any], prefix: str) -> DataFile:
        """Write record batches as a data file, whose name is a prefix and a hash of its content."""
        rows = pa.Table.from_batches(batches, self.schema)
        # Keys come last, next to the footer, so that reading ahead in a bucket does not fetch the whole file.
        last = dict.fromkeys((*ENTRY_KEYS, *KEY_COLUMNS))
        rows = rows.select([*(name for name in rows.column_names if name not in last), *last])
        texts = [each.name for each in self.schema if each.type == pa.string()]
        buffer = io.BytesIO()
        parquet.write_table(rows, buffer, use_dictionary=texts)
        data = buffer.getvalue()
        file = DataFile(f"{prefix}-{hashlib.sha256(data).hexdigest()[:16]}.parquet", len(data), rows.num_rows)
        self.folder.write(file.name, data)
        return file

    def write_copy(self, batches: Iterable[Any], change: Change) -> list[DataFile]:
        """Write record batches as new data files of bounded size."""
        files = []
        for group in _groups(batches):
            files.append(self.write_file(group, f"copy-{uuid.uuid4().hex}"))
            change.scratch.append(files[-1].name)
            group.clear()
        return files

    def without(self, snapshot: Snapshot, file: DataFile, dropped: Mask, change: Change) -> list[DataFile]:
        """Write a copy of a data file without some rows, whose label maps and flows become obsolete."""

        def kept() -> Iterator[Any]:
            start = 0
            for batch in snapshot.batches(file):
                mask, start = dropped[start : start + batch.num_rows], start + batch.num_rows
                for column in _ATTACHMENTS:
                    names = batch[column].filter(mask).drop_null().to_pylist()
                    change.obsolete += filter(_ATTACHMENT.fullmatch, names)
                yield batch.filter(~mask).select(self.schema.names).cast(self.schema)

        return self.write_copy(kept(), change)

    def remove_rows(self, snapshot: Snapshot, select: Callable[[Any], Mask], change: Change) -> None:
        """Rewrite each data file of which `select` chooses rows. It is given record batches of `KEY_COLUMNS`."""
        for file in snapshot.files:
            dropped = np.concatenate([np.zeros(0, np.bool_), *map(select, snapshot.batches(file, KEY_COLUMNS))])
            if dropped.any():
                change.added += self.without(snapshot, file, dropped, change)
                change.removed.append(file)
                change.removed_rows += int(dropped.sum())

    def commit(self, transaction: str, plan: Callable[[Snapshot, Change], None]) -> int:
        """Commit a change once, however often this is called, and return its `note`.

        Args:
            transaction: names the change.
            plan: fills in the change for a version. It is called again if another writer commits first.

        Raises:
            AbortedError: other writers came first every time.
        """
        for _ in range(_ATTEMPTS):
            change = Change()
            with read_snapshot(self.folder.open, WITHIN_BUDGET) as snapshot:
                if (note := snapshot.transaction(transaction)) is not None:
                    return note
                try:
                    self._check_columns(snapshot.schema)
                    plan(snapshot, change)
                except ZoofleetError:
                    self._delete(change.scratch)
                    raise
                if not change.added and not change.removed:
                    self._delete(change.obsolete)
                    return change.note
                commit, *checkpoint = snapshot.next_commit(change.added, change.removed, transaction, change.note)
            if self.folder.create(*commit):
                self._report("committed", change)
                with suppress(ZoofleetError):  # the commit is valid without it
                    for name, data in checkpoint:
                        self.folder.write(name, data)
                self._delete(change.obsolete)
                return change.note
            self._report("conflict", change)
            self._delete(change.scratch)
        raise AbortedError(f"other writers changed the table during each of {_ATTEMPTS} commits")

    def _delete(self, names: Sequence[str]) -> None:
        with suppress(ZoofleetError):  # no version of the table needs them
            for name in names:
                self.folder.delete(name)


def _groups(batches: Iterable[Any]) -> Iterator[list[Any]]:
    group: list[Any] = []
    size = 0
    for batch in batches:
        if size >= _FILE_BYTES:
            yield group
            group, size = [], 0
        if batch.num_rows:
            group.append(batch)
            size += batch.nbytes
    if group:
        yield group
