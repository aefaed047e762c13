"""The transaction log of a Delta Lake table of results.

`deltalake` does its own I/O, and follows links and the paths in a log. So it only ever sees a private copy of the log,
and the caller's functions read and write the table, under their own rules and credentials.
"""

from __future__ import annotations

import json
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, BinaryIO, Final

from zoofleet._formats.base import Layout
from zoofleet._formats.guard import UNLIMITED, Charge, Guard
from zoofleet._formats.identity import ENTRY_KEYS, Entry
from zoofleet._formats.parquet import schema_of
from zoofleet._formats.whole_videos import WholeVideo, added_bytes
from zoofleet.errors import (
    AlreadyExistsError,
    FailedPreconditionError,
    InvalidArgumentError,
    NotFoundError,
    ZoofleetError,
)

LOG: Final = "_delta_log"
LAST_CHECKPOINT: Final = f"{LOG}/_last_checkpoint"

TABLE_FORMAT: Final = 1
"""The value of the table property `zoofleet.formatVersion`."""

KEY: Final = "_key"
JOB: Final = "_job"
MANIFEST: Final = "_manifest"
"""The table's own columns: a hash of the row's identity, and the job and manifest that last wrote the row."""

_VERSION_PROPERTY: Final = "zoofleet.formatVersion"
_CHECKPOINT_INTERVAL: Final = 20
_PROTOCOL: Final = (1, 2)
"""The highest reader and writer versions. Later ones have features, such as deletion vectors, that are not handled."""

_FILE_NAME: Final = re.compile(r"[\w-][\w.-]*\.parquet", re.ASCII)
_BLOCK_BYTES: Final = 64 * 1024

_LOG_COPIES: Final = 8
_JSON_COPIES: Final = 32
_STATISTICS_BYTES: Final = 24
"""Memory of `deltalake` per byte of a log, per byte of a long JSON text, and per data file and object of the schema."""

Opener = Callable[[str], BinaryIO]
"""Opens a file by its path in the table. It raises NotFoundError if there is none."""


@dataclass(frozen=True, slots=True)
class DataFile:
    """A Parquet file in the table's folder, with its size in bytes and its number of rows."""

    name: str
    size: int
    rows: int


def require_deltalake(where: str = "") -> None:
    """Raise FailedPreconditionError if the packages of the extra `delta` are not installed."""
    if find_spec("deltalake") is None or find_spec("pyarrow") is None:
        raise FailedPreconditionError(
            f"Delta tables require deltalake and pyarrow{where}: run pip install '.[delta]' in a clone of Zoofleet"
        )


def has_table(opener: Opener) -> bool:
    """Return whether a folder has a Delta table, of any writer."""
    for name in (_commit_name(0), LAST_CHECKPOINT):
        try:
            opener(name).close()
        except NotFoundError:
            continue
        return True
    return False


@contextmanager
def read_snapshot(opener: Opener, guard: Guard = UNLIMITED) -> Iterator[Snapshot]:
    """Yield the latest version of a table.

    Raises:
        NotFoundError: there is no table.
        FailedPreconditionError: it is another writer's, has a newer format, uses an unsupported Delta feature, or
            its log is too large for `guard`.
        InvalidArgumentError: its log is damaged, or names a file outside its folder.
    """
    require_deltalake()
    with tempfile.TemporaryDirectory(prefix="zoofleet-delta-") as folder, guard.memory("its log") as charge:
        _LogCopy(opener, Path(folder), guard, charge).make()
        yield Snapshot(opener, Path(folder), guard)


def read_entries(opener: Opener, guard: Guard = UNLIMITED) -> Iterator[Entry]:
    """Yield the results in a table, one per video and model, or raise as `read_snapshot` and `check_keys` do."""
    videos: dict[str, WholeVideo] = {}  # by key, because videos in different folders may have one name
    with read_snapshot(opener, guard) as snapshot, guard.memory("the list of its videos") as charge:
        if missing := {*ENTRY_KEYS, KEY} - set(snapshot.schema.names):
            raise InvalidArgumentError(f"it lacks the column {min(missing)!r}")
        for ours in map(schema_of(Layout()).field, ENTRY_KEYS):
            if (found := snapshot.schema.field(ours.name).type) != ours.type:
                raise InvalidArgumentError(
                    f"its column {ours.name!r} has the type {found!s:.200}; accepted: {ours.type}"
                )
        for file in snapshot.files:
            for batch in snapshot.batches(file, (*ENTRY_KEYS, KEY)):
                check_keys(batch)
                for row in batch.to_pylist():
                    entry = Entry.of(row)
                    if entry.frame is None:
                        yield entry
                    else:
                        charge(added_bytes(entry, is_first=row[KEY] not in videos))
                        videos.setdefault(row[KEY], WholeVideo(entry._replace(frame=None))).add(entry)
    yield from (video.entry for video in videos.values())


def check_keys(rows: Any) -> None:
    """Raise AlreadyExistsError if a record batch has rows that Zoofleet did not write."""
    from pyarrow import compute as pc

    if not pc.all(pc.match_substring_regex(rows[KEY], "^[0-9a-f]{32}$"), skip_nulls=False, min_count=0).as_py():
        raise AlreadyExistsError(f"it has rows of another writer, without a valid {KEY}; delete them")


def first_commit(schema: Any) -> tuple[str, bytes]:
    """Return the name and content of the commit that creates an empty table with a `pyarrow.Schema`."""
    from deltalake import DeltaTable

    properties = {_VERSION_PROPERTY: str(TABLE_FORMAT), "delta.checkpointInterval": str(_CHECKPOINT_INTERVAL)}
    with tempfile.TemporaryDirectory(prefix="zoofleet-delta-") as folder:
        DeltaTable.create(folder, schema, configuration=properties, raise_if_key_not_exists=False)
        return _commit_name(0), Path(folder, _commit_name(0)).read_bytes()


class Snapshot:
    """One version of a table. `read_snapshot` makes it.

    Attributes:
        schema: the table's `pyarrow.Schema`.
        files: its data files, oldest first.
    """

    def __init__(self, opener: Opener, copy: Path, guard: Guard) -> None:
        import pyarrow as pa
        from deltalake import DeltaTable

        self._opener = opener
        self._copy = copy
        self._guard = guard
        with _damage("its log"):
            self._table = DeltaTable(copy)
            metadata, protocol = self._table.metadata(), self._table.protocol()
            _check_format(metadata.configuration.get(_VERSION_PROPERTY))
            reader, writer = protocol.min_reader_version, protocol.min_writer_version
            if reader > _PROTOCOL[0] or writer > _PROTOCOL[1] or metadata.partition_columns:
                raise FailedPreconditionError(
                    f"it has reader version {reader}, writer version {writer} and {len(metadata.partition_columns)} "
                    f"partition columns; accepted: at most {_PROTOCOL[0]}, {_PROTOCOL[1]} and 0"
                )
            self.schema = pa.schema(self._table.schema().to_arrow())
            actions = pa.table(self._table.get_add_actions()).sort_by(
                [("modification_time", "ascending"), ("path", "ascending")]
            )
            columns = (actions[name].to_pylist() for name in ("path", "size_bytes", "num_records"))
            self.files = [DataFile(name, size, rows or 0) for name, size, rows in zip(*columns, strict=True)]
        for file in self.files:
            if not _FILE_NAME.fullmatch(file.name):
                raise InvalidArgumentError(
                    f"its log names {file.name[:200]!r}; accepted: Parquet files in the table's own folder"
                )

    def transaction(self, name: str) -> int | None:
        """Return the number that a commit stored under this application ID, or None if there is no such commit."""
        with _damage("its log"):
            return self._table.transaction_version(name)

    def batches(self, file: DataFile, columns: Sequence[str] | None = None) -> Iterator[Any]:
        """Yield the rows of a data file as `pyarrow.RecordBatch`es with the table's types, a few MiB at a time.

        Raises:
            InvalidArgumentError: the file is missing or damaged.
        """
        import pyarrow as pa

        schema = self.schema if columns is None else pa.schema(map(self.schema.field, columns))
        is_narrow = not any(pa.types.is_list(each.type) for each in schema)
        try:
            opened = self._opener(file.name)
        except NotFoundError:
            raise InvalidArgumentError(f"its data file {file.name} is missing") from None
        with opened, _damage(file.name):
            yield from self._guard.batches(opened, schema, 8192 if is_narrow else 1024)

    def next_commit(
        self, added: Sequence[DataFile], removed: Sequence[DataFile], transaction: str, note: int
    ) -> list[tuple[str, bytes]]:
        """Return the files of the next version, by name and content, without writing them to the table.

        The first is the commit, which must not replace an existing file. A checkpoint may follow.
        """
        from deltalake import CommitProperties, PostCommitHookProperties, Transaction
        from deltalake.transaction import AddAction, RemoveAction

        now, version = round(time.time() * 1000), self._table.version() + 1
        actions: list[AddAction | RemoveAction] = [
            *(AddAction(file.name, file.size, {}, now, True, json.dumps({"numRecords": file.rows})) for file in added),
            *(RemoveAction(file.name, True, now, file.size, {}) for file in removed),
        ]
        with _damage("its log"):
            self._table.create_write_transaction(
                actions,
                "append",
                self._table.schema(),
                commit_properties=CommitProperties(app_transactions=[Transaction(transaction, note, now)]),
                post_commithook_properties=PostCommitHookProperties(cleanup_expired_logs=False),
            )
        names = [_commit_name(version)]
        if (self._copy / _checkpoint_name(version)).exists():
            names += [_checkpoint_name(version), LAST_CHECKPOINT]
        return [(name, (self._copy / name).read_bytes()) for name in names]


def _check_format(version: str | None) -> None:
    if version is None:
        raise FailedPreconditionError("it is a Delta table that Zoofleet did not create; choose an empty folder")
    if version != str(TABLE_FORMAT):
        raise FailedPreconditionError(
            f"it has format version {version[:20]}; this version supports up to {TABLE_FORMAT}. Upgrade Zoofleet"
        )


class _LogCopy:
    """Copies the last checkpoint and the commits after it, and charges for what `deltalake` will need to load them."""

    def __init__(self, opener: Opener, target: Path, guard: Guard, charge: Charge) -> None:
        self._opener = opener
        self._target = target
        self._guard = guard
        self._charge = charge
        self._files = self._schema_objects = 0

    def make(self) -> None:
        (self._target / LOG).mkdir()
        version = 0
        if self._copy(LAST_CHECKPOINT):
            with _damage(LAST_CHECKPOINT):
                version = int(self._parsed((self._target / LAST_CHECKPOINT).read_bytes())["version"])
            (self._target / LAST_CHECKPOINT).unlink()  # it can name further files
            self._checkpoint(_checkpoint_name(version))
            self._commit(version)
        elif not self._commit(0):
            raise NotFoundError("it has no Delta table")
        while True:
            version += 1
            if self._commit(version):
                continue
            if not self._commit(version + 1):
                break
            if not self._commit(version):  # unless both were committed just now
                raise InvalidArgumentError(f"its log lacks {_commit_name(version)}")
        self._charge(_STATISTICS_BYTES * self._files * self._schema_objects)

    def _copy(self, name: str) -> bool:
        try:
            source = self._opener(name)
        except NotFoundError:
            return False
        self._charge(_BLOCK_BYTES)
        with source, (self._target / name).open("wb") as file:
            while data := source.read(_BLOCK_BYTES):
                self._charge(_LOG_COPIES * len(data))
                file.write(data)
        return True

    def _parsed(self, text: bytes) -> Any:
        if len(text) > _BLOCK_BYTES:
            self._charge(_JSON_COPIES * len(text))
        return json.loads(text)

    def _note_schema(self, text: str) -> None:
        self._charge(_JSON_COPIES * len(text))
        self._schema_objects = max(self._schema_objects, text.count("{"))

    def _commit(self, version: int) -> bool:
        if not self._copy(name := _commit_name(version)):
            return False
        with _damage("its log"), (self._target / name).open("rb") as file:
            for action in map(self._parsed, filter(bytes.strip, file)):
                self._files += action.get("add") is not None
                if metadata := action.get("metaData"):
                    self._note_schema(metadata["schemaString"])
        return True

    def _checkpoint(self, name: str) -> None:
        """Copy a checkpoint's rows into a new file, because its pages may expand far beyond them."""
        import pyarrow as pa
        from pyarrow import parquet

        if not self._copy(name):
            raise FailedPreconditionError(f"it lacks {name}; accepted: single-file checkpoints")
        batches = []
        with _damage(name), (self._target / name).open("rb") as file:
            for batch in self._guard.batches(file):
                self._charge(_LOG_COPIES * batch.nbytes + 256 * batch.num_columns)
                batches.append(batch)
                for column, values in zip(batch.schema.names, batch.columns, strict=True):
                    count = len(values) - values.null_count
                    # Sidecars are the only files that `deltalake` opens while it loads a log, and they may be anywhere.
                    if count and column.lower() == "sidecar":
                        raise FailedPreconditionError(
                            "its checkpoint has sidecar files; accepted: single-file checkpoints"
                        )
                    if column == "add":
                        self._files += count
                    elif count and column == "metaData":
                        for text in values.field("schemaString").filter(values.is_valid()).cast(pa.string()):
                            self._note_schema(text.as_py())
        with _damage(name):
            parquet.write_table(pa.Table.from_batches(batches), self._target / name, store_schema=False)


def _commit_name(version: int) -> str:
    return f"{LOG}/{version:020d}.json"


def _checkpoint_name(version: int) -> str:
    return f"{LOG}/{version:020d}.checkpoint.parquet"


@contextmanager
def _damage(what: str) -> Iterator[None]:
    try:
        yield
    except ZoofleetError:
        raise
    except Exception as error:  # noqa: BLE001 - deltalake also raises plain Exception
        reason = str(error).partition("\n")[0][:200]
        raise InvalidArgumentError(f"{what} cannot be used: {reason}") from None
