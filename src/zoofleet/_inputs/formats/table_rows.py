"""Reads a file as part of a table: adds its partition values and, for Delta, applies the schema and deletions."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any, BinaryIO, Final, Self
from urllib.parse import unquote

from zoofleet._inputs.formats.columns import normalized, positions
from zoofleet._inputs.reading.budget import keep
from zoofleet._inputs.reading.parquet_child import described, python_values
from zoofleet._inputs.reading.parquet_file import ParquetColumn, ParquetFile, Rows
from zoofleet._outputs.delta.deletion_vectors import deleted_rows
from zoofleet._outputs.delta.log import DataFile, Snapshot, physical_field
from zoofleet._outputs.delta.log_copy import as_table_errors
from zoofleet._storage.folder_files import FolderFiles
from zoofleet._storage.uris import shown
from zoofleet.errors import ZoofleetError

if TYPE_CHECKING:
    from zoofleet._storage.storage import Storage

Partitions = Mapping[str, str | None]

_HIVE_NULL: Final = "__HIVE_DEFAULT_PARTITION__"


class TableFile(str):
    """The URI of a Delta table's data file, with the metadata from the table's log that is needed to read it.

    Attributes:
        description: an Arrow stream with the table's schema and one row of the file's partition values. The schema's
            metadata holds the table root, partition names, column mapping flag and deletion vector.
    """

    __slots__ = ("description",)
    description: bytes

    def __new__(cls, uri: str, description: bytes) -> Self:
        file = super().__new__(cls, uri)
        file.description = description
        return file

    @classmethod
    def of(cls, storage: Storage, root: str, snapshot: Snapshot, file: DataFile) -> Self:
        """Describe a data file of the table in the folder `root`."""
        import pyarrow as pa

        values = snapshot.partitions[file.name]
        facts = {"root": root, "partitions": list(values), "is_mapped": snapshot.is_mapped}
        facts["vector"] = snapshot.vectors.get(file.name)
        schema = pa.schema((each.with_nullable(True) for each in snapshot.schema), {"facts": json.dumps(facts)})
        stream = schema.serialize().to_pybytes() + pa.RecordBatch.from_pylist([values], schema).serialize().to_pybytes()
        return cls(FolderFiles(storage, root).uri_of(file.name), stream)

    def parsed(self) -> tuple[Any, dict[str, Any]]:
        """Return the row and the metadata of `description`."""
        import pyarrow as pa

        with as_table_errors("the description of a data file"):
            row = pa.ipc.open_stream(self.description).read_next_batch()
            return row, json.loads(row.schema.metadata[b"facts"])


def table_root(uri: str) -> str:
    """Return the root folder of a `TableFile`'s table, the base for relative paths; empty for other URIs."""
    return str(uri.parsed()[1]["root"]) if isinstance(uri, TableFile) else ""


def partitions_of(uri: str, names: Sequence[str]) -> Partitions:
    """Return the Hive partition values (`NAME=VALUE` folders) in a file's URI, for the columns in `names`."""
    path = unquote(uri) if uri.startswith("file:") else uri.partition("?")[0] if uri.startswith("http") else uri
    pairs = (folder.split("=", 1) for folder in path.split("/")[:-1] if "=" in folder)
    found = {normalized(unquote(key)): None if value == _HIVE_NULL else unquote(value) for key, value in pairs}
    return {name: found[normalized(name)] for name in names if normalized(name) in found}


def lacking(partitions: Partitions, names: Sequence[str]) -> Partitions:
    """Return the partition values whose columns are not in `names`, the columns that the file itself has."""
    own = set(map(normalized, names))
    return {name: value for name, value in partitions.items() if normalized(name) not in own}


class TableRows(ParquetFile):
    """A Parquet file read with its table's columns. Deleted rows are skipped, and the rest keep their row numbers.

    Args:
        storage: reads deletion vectors.
        uri: the file's URI, or a `TableFile`.
        passed: the names of the pass-through columns, which may be Hive partitions.
        file: the open file.

    Attributes:
        is_delta: whether it belongs to a Delta table.
        id_column: that table's column of item IDs; empty if it has none.
    """

    def __init__(self, storage: Storage, uri: str, passed: Sequence[str], file: BinaryIO) -> None:
        super().__init__(file)
        self.is_delta, self.id_column = isinstance(uri, TableFile), ""
        self._fields: dict[str, tuple[Any, Any]] = {}
        self._deleted: Any = None
        if not isinstance(uri, TableFile):
            self._constants = lacking(partitions_of(uri, passed), [column.name for column in self.columns])
            self.columns += [ParquetColumn(name, "", "string", "") for name in self._constants]
            return
        row, facts = uri.parsed()
        self.columns = [ParquetColumn(*described(each), "") for each in row.schema]
        if (place := positions(row.schema.names).get("item_id")) is not None:
            self.id_column = row.schema.names[place]
        self._constants = {name: python_values(row[name])[0] for name in facts["partitions"]}
        self._fields = {each.name: (each, physical_field(each) if facts["is_mapped"] else each) for each in row.schema}
        if facts["vector"]:
            keep(self, self.rows)
            with as_table_errors(shown(uri)):
                self._deleted = deleted_rows(facts["vector"], self.rows, FolderFiles(storage, facts["root"]).open)

    def read(self, names: Sequence[str], start: int = 0, stop: int = sys.maxsize, **options: Any) -> Iterator[Rows]:
        """Yield rows like `ParquetFile.read`. `stop` is extended by the number of leading rows that are deleted."""
        own = [name for name in dict.fromkeys(names) if name not in self._constants]
        if self._deleted is not None and stop < self.rows:
            stop += int(self._deleted.argmin())
        for first, end, found in (self._converted if self.is_delta else super().read)(own, start, stop, **options):
            if isinstance(found, ZoofleetError):
                yield Rows(first, end, found)
                continue
            columns = [found[own.index(n)] if n in own else [self._constants[n]] * (end - first) for n in names]
            if self._deleted is None:
                yield Rows(first, end, columns)
                continue
            at = 0
            for is_deleted, group in groupby(self._deleted[first:end].tolist()):
                begin, at = at, at + len(list(group))
                if not is_deleted:
                    yield Rows(first + begin, first + at, [values[begin:at] for values in columns])

    def _converted(self, names: Sequence[str], start: int, stop: int, **options: Any) -> Iterator[Rows]:
        """Yield rows with the table's names and types. Columns that the file lacks are null."""
        import pyarrow as pa

        stored = pa.schema(self._fields[name][1] for name in names)
        for rows in super().read(stored.names, start, stop, schema=stored, **options):
            if isinstance(rows.columns, ZoofleetError):
                yield rows
            else:
                arrays = zip(names, pa.ipc.open_stream(rows.columns[0][0]).read_next_batch().columns, strict=True)
                yield rows._replace(columns=[python_values(each.view(self._fields[n][0].type)) for n, each in arrays])
