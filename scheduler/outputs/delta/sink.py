"""Writes the results of one job to a table."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import astuple
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import compute as pc

from zoofleet._formats.base import Layout
from zoofleet._formats.delta_log import JOB, KEY, MANIFEST, DataFile, Snapshot
from zoofleet._formats.identity import ENTRY_KEYS, Entry, model_name_of
from zoofleet._formats.parquet import batches_of
from zoofleet._formats.records import attachment_of
from zoofleet._serving.storage.storage import Storage
from zoofleet._tracking.frames_in_order import FramesInOrder
from zoofleet._wire.names import job_name
from zoofleet._wire.sources import uri_name
from zoofleet.scheduler.outputs.amend import Requeued
from zoofleet.scheduler.outputs.delta.prune import Pruner
from zoofleet.scheduler.outputs.delta.rows import (
    KEY_COLUMNS,
    Mask,
    item_parts,
    key_of,
    keys_in,
    mask_of,
    model_part,
    names_in,
    of_models,
)
from zoofleet.scheduler.outputs.delta.table import Change, Table
from zoofleet.scheduler.outputs.folder import TABLE_FILES, Folder
from zoofleet.scheduler.outputs.log import Slice
from zoofleet.scheduler.outputs.names import ITEM_DIGITS, HashSet, Inventory, hashed
from zoofleet.scheduler.outputs.parts import File, in_parallel, read_records
from zoofleet.scheduler.outputs.videos import BREATH
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.scheduler.queue.stats import Counts
from zoofleet.v1 import jobs_pb2

Part = Mapping[str, Any]
"""What Redis keeps of a part: its data file, and whether it ended a commit."""


class TableSink:
    """The table of one job. Its methods block, and raise what those of `Table` raise.

    Args:
        folder: the table's folder.
        job: the job as it stands.
        counts: counts the commits.
    """

    def __init__(self, folder: Folder, job: JobRecord, counts: Counts) -> None:
        self._job = job
        self._counts = counts
        self._layout = Layout.of_job(job.spec)
        self._manifest = uri_name(job.spec.manifest_uri)
        self._succeeded = job.state == jobs_pb2.Job.STATE_SUCCEEDED
        self.table = Table(folder, self._layout, self._report)

    def write_part(self, earlier: Sequence[Part], first: int, part: Slice, frames: FramesInOrder | None) -> Part:
        """Write a part's data file, and commit the waiting files if they are enough.

        Args:
            earlier: the parts before it.
            first: the number of results in those.
            part: the results.
            frames: for a job of videos, what has seen the results before these.
        """
        if not earlier:
            self.table.ensure()
        amends = self._job.spec.output.amends
        # An item that never ran keeps its row. For a video, such an error shows that it is incomplete.
        results = part.results if frames and not amends else part.stored
        file = self.table.write_file(self._batches(results, first, frames, last=part.last), f"part-{self._job.job_id}")
        entry = {"file": astuple(file), "committed": True}
        if amends:
            requeued = Requeued(results, of_frames=frames is not None)
            self.table.commit(self._name([file]), lambda now, change: self._amend(now, change, file, requeued))
            return entry
        waiting = [*_uncommitted(earlier), file]
        # A commit reads all keys, so commits get rarer as the job grows. Videos are replaced whole, at the end.
        if frames or part.last or 4 * len(waiting) <= len(earlier) - len(waiting):
            return entry | {"committed": False}
        self.table.commit(self._name(waiting), lambda now, change: self._merge(now, change, waiting))
        return entry

    def finish(self, parts: Sequence[Part], inventory: Inventory | None, inputs: Storage) -> int:
        """Commit what is left of a job that has finished, and return the number of rows that were pruned."""
        if self._job.spec.output.amends or not (parts or self._succeeded):
            return 0
        self.table.ensure()
        waiting = _uncommitted(parts)
        pruner = None if inventory is None else Pruner(self._job.spec, inventory, inputs)
        return self.table.commit(
            f"{self._name(waiting)}/end", lambda now, change: self._merge(now, change, waiting, pruner, is_last=True)
        )

    def _name(self, files: Sequence[DataFile]) -> str:
        """Name a transaction by its content: after Redis has lost results, parts of the same number may differ."""
        digest = hashlib.sha256(" ".join(file.name for file in files).encode()).hexdigest()[:16]
        return f"zoofleet/{job_name(self._job.job_id)}/{digest}"

    def _report(self, outcome: str, change: Change) -> None:
        self._counts.table_commits[outcome] += 1
        if outcome == "committed":
            self._counts.table_rows.update(replaced=change.removed_rows - change.note, pruned=change.note)
            self._counts.table_bytes += sum(file.size for file in change.added)

    def _batches(
        self, results: Sequence[bytes], first: int, frames: FramesInOrder | None, *, last: bool
    ) -> Iterator[Any]:
        keys: list[str] = []

        def records(write_later: Callable[[File], None]) -> Iterator[dict[str, Any]]:
            for place, result, record, name in read_records(results, frames, last=last, arrays=True):
                entry = Entry.of(record)
                # Not every frame knows its video's source; `_whole_videos` sets the true keys.
                keys.append(key_of(entry.name, entry.model) if frames else key_of(*entry.identity))
                if (attachment := attachment_of(result.outcome)) is not None:
                    column, path, content = attachment
                    unique = f"{self._job.job_id}-{first + place:08d}-{name}"
                    record[column] = f"{TABLE_FILES}/{path.replace('NAME', unique)}"
                    write_later(File(record[column], content))
                yield record
                time.sleep(BREATH)

        with in_parallel(lambda file: self.table.folder.write(file.name, file.data)) as write_later:
            for batch in batches_of(records(write_later), self._layout):
                size = batch.num_rows
                own = (keys[:size], [job_name(self._job.job_id)] * size, [self._manifest or None] * size)
                del keys[:size]
                columns = [*batch.columns, *(pa.array(each, pa.string()) for each in own)]
                yield pa.RecordBatch.from_arrays(columns, schema=self.table.schema)

    def _merge(
        self,
        snapshot: Snapshot,
        change: Change,
        staged: Sequence[DataFile],
        pruner: Pruner | None = None,
        *,
        is_last: bool = False,
    ) -> None:
        """Plan a commit that adds data files, and removes the rows that they replace and those that are gone."""
        present = {file.name for file in snapshot.files}
        staged = [file for file in staged if file.name not in present]
        added = (self._whole_videos if self._layout.of_frames else self._distinct)(snapshot, change, staged)
        new = _NewRows(batch for file in added for batch in snapshot.batches(file, KEY_COLUMNS))
        gone = pruner.gone(snapshot) if pruner else HashSet([])
        reruns_errors = is_last and self._succeeded and bool(self._manifest or pruner)

        def select(rows: Any) -> Mask:
            keys = keys_in(rows)
            has_no_source = mask_of(rows["source"].is_null())
            same_input = mask_of(pc.equal(pc.fill_null(rows[MANIFEST], ""), self._manifest))
            replaced = new.keys.has(keys) | (has_no_source & new.by_name.has(keys))
            if self._manifest and len(new.without_source):  # ids are unique within a manifest
                replaced |= same_input & new.without_source.has(_name_keys(rows))
            if reruns_errors:  # such as those of invalid lines, which have no identity
                errors = has_no_source & mask_of(rows["error"].is_valid()) & mask_of(rows["video"].is_null())
                earlier = mask_of(pc.not_equal(rows[JOB], job_name(self._job.job_id)))
                replaced |= errors & same_input & earlier & of_models(rows, map(model_name_of, self._job.spec.tasks))
            pruned = gone.has(item_parts(keys)) & ~replaced
            change.note += int(pruned.sum())
            return replaced | pruned

        self.table.remove_rows(snapshot, select, change)
        change.added += added
        own = f"/{self._job.job_id}-"  # after Redis has lost results, a new row may use the file of the one it replaces
        change.obsolete = [name for name in change.obsolete if own not in name]

    def _distinct(self, snapshot: Snapshot, change: Change, staged: Sequence[DataFile]) -> list[DataFile]:
        """Return the files with one row per key. A job may name an item twice, such as by two paths."""
        keys = [np.concatenate([np.empty(0, "S1"), *map(keys_in, snapshot.batches(file, [KEY]))]) for file in staged]
        is_repeat = np.ones(sum(map(len, keys)), np.bool_)
        is_repeat[np.unique(np.concatenate([np.empty(0, "S1"), *keys]), return_index=True)[1]] = False
        files, start = [], 0
        for file, size in zip(staged, map(len, keys), strict=True):
            dropped, start = is_repeat[start : start + size], start + size
            if size and not dropped.any():
                files.append(file)
            else:
                files += self.table.without(snapshot, file, dropped, change)
                change.obsolete.append(file.name)
        return files

    def _whole_videos(self, snapshot: Snapshot, change: Change, staged: Sequence[DataFile]) -> list[DataFile]:
        """Return the files with the videos' true keys. A job that ended early keeps only its complete videos."""
        keys: dict[str, str] = {}
        ended: set[str] = set()
        failed: set[str] = set()
        for file in staged:
            for batch in snapshot.batches(file, (*ENTRY_KEYS, KEY)):
                keys |= {key: key for key in batch[KEY].unique().to_pylist() if key not in keys}
                for row in batch.filter(pc.or_(batch["source"].is_valid(), batch["error"].is_valid())).to_pylist():
                    entry = Entry.of(row)
                    (failed if entry.error else ended).add(row[KEY])
                    if entry.source:
                        keys[row[KEY]] = key_of(*entry.identity)
        kept = keys if self._succeeded else {key: keys[key] for key in keys if key in ended and key not in failed}
        distinct = {key: true for true, key in {true: key for key, true in kept.items()}.items()}
        return self._with_keys(
            snapshot, change, staged, lambda rows: map(distinct.get, rows[KEY].to_pylist()), self._manifest or None
        )

    def _with_keys(
        self,
        snapshot: Snapshot,
        change: Change,
        staged: Sequence[DataFile],
        keys_of: Callable[[Any], Iterator[Any]],
        manifest: str | None,
    ) -> list[DataFile]:
        """Return copies of files with other keys and a manifest, without the rows whose key is None."""

        def batches() -> Iterator[Any]:
            for file in staged:
                for batch in snapshot.batches(file):
                    keys = pa.array(keys_of(batch), pa.string())
                    rows = batch.set_column(batch.schema.get_field_index(KEY), KEY, keys).filter(keys.is_valid())
                    manifests = pa.array([manifest] * rows.num_rows, pa.string())
                    rows = rows.set_column(rows.schema.get_field_index(MANIFEST), MANIFEST, manifests)
                    yield rows.select(self.table.schema.names).cast(self.table.schema)

        change.obsolete += [file.name for file in staged]
        return self.table.write_copy(batches(), change)

    def _amend(self, snapshot: Snapshot, change: Change, staged: DataFile, requeued: Requeued) -> None:
        """Plan a commit that replaces the errors of dead letters. A row that a later job has written stays."""
        found: dict[tuple[str, int | None], str] = {}
        manifest = None
        own = model_part(model_name_of(self._job.spec.tasks[0]))

        def select(rows: Any) -> Mask:
            nonlocal manifest
            replaced = np.zeros(rows.num_rows, np.bool_)
            places = np.flatnonzero(mask_of(rows["error"].is_valid()))
            for place, row in zip(places, rows.take(places).to_pylist(), strict=True):
                name, is_own = row["video"] or row["item"], (row[KEY] or "").endswith(own)
                if is_own and requeued.replaces(name, row["frame"], row["source"] or "", row["source_version"] or ""):
                    found[name, row["frame"]], replaced[place], manifest = row[KEY], True, row[MANIFEST]
            return replaced

        def keys_of(rows: Any) -> Iterator[str | None]:
            for row in rows.select(ENTRY_KEYS).to_pylist():
                entry = Entry.of(row)
                key = found.get((entry.name, requeued.start_of(entry.name, entry.frame)))
                yield key if key is None or entry.frame is not None else key_of(*entry.identity)

        self.table.remove_rows(snapshot, select, change)
        change.added += self._with_keys(snapshot, change, [staged], keys_of, manifest)


class _NewRows:
    """The rows that a commit adds.

    Attributes:
        keys: their keys.
        by_name: the keys that they would have without a source, as some errors are.
        without_source: the keys of those that are such errors.
    """

    def __init__(self, batches: Iterator[Any]) -> None:
        keys, by_name, without_source = [], [], []
        for rows in batches:
            own, names = keys_in(rows), _name_keys(rows)
            keys.append(np.unique(own))
            by_name.append(np.unique(names))
            without_source.append(own[(own == names) & mask_of(rows["source"].is_null()) & _failed(rows)])
        self.keys, self.by_name, self.without_source = HashSet(keys), HashSet(by_name), HashSet(without_source)


def _failed(rows: Any) -> Mask:
    return mask_of(rows["error"].is_valid())


def _name_keys(rows: Any) -> Any:
    """Return the key that each row would have if its id alone identified it."""
    pairs = zip(names_in(rows), rows[KEY].to_pylist(), strict=True)
    return np.array([hashed(name) + key[ITEM_DIGITS:] for name, key in pairs], np.bytes_)


def _uncommitted(parts: Sequence[Part]) -> list[DataFile]:
    start = max((place + 1 for place, part in enumerate(parts) if part["committed"]), default=0)
    return [DataFile(*part["file"]) for part in parts[start:]]
