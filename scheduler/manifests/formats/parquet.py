"""Parquet manifests."""

from __future__ import annotations

from typing import BinaryIO, Final

from zoofleet.errors import FailedPreconditionError
from zoofleet.scheduler.manifests.formats.columns import EXPECTED, positions
from zoofleet.scheduler.manifests.formats.rows import Entries, FormatError, short

_BATCH: Final = 8192
"""Rows per read."""


def read_parquet(file: BinaryIO) -> Entries:
    """Yield the rows of a Parquet file, reading only the columns that items need.

    Raises:
        FormatError: the file is not Parquet, or has no URI column.
        FailedPreconditionError: pyarrow is not installed.
    """
    try:
        import pyarrow as pa
        from pyarrow import parquet
    except ImportError:
        raise FailedPreconditionError(
            "Parquet manifests require pyarrow: run pip install '.[parquet]' in a clone of Zoofleet"
        ) from None
    try:
        table = parquet.ParquetFile(file)
        names = table.schema_arrow.names
        # Hugging Face datasets embed the images themselves in a struct column named `image`.
        usable = ["" if pa.types.is_struct(column.type) else column.name for column in table.schema_arrow]
        fields = {field: names[position] for field, position in positions(usable).items()}
        if "uri" not in fields:
            raise FormatError(f"its columns are {short(names)}; accepted: {EXPECTED}")
        line = 0
        for batch in table.iter_batches(_BATCH, columns=list(fields.values())):
            columns = dict(zip(batch.schema.names, batch.columns, strict=True))
            values = [columns[name].to_pylist() for name in fields.values()]
            for line, record in enumerate(zip(*values, strict=True), line + 1):  # noqa: B020
                yield line, dict(zip(fields, record, strict=True))
    except pa.ArrowException as error:
        raise FormatError(f"not a valid Parquet file: {error}") from None
