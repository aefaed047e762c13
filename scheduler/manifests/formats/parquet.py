"""Parquet manifests."""

from __future__ import annotations

from typing import BinaryIO, Final

from zoofleet.errors import InvalidArgumentError
from zoofleet.scheduler.manifests.formats.columns import EXPECTED, positions
from zoofleet.scheduler.manifests.formats.embedded import image_column, load_pyarrow, open_parquet
from zoofleet.scheduler.manifests.formats.rows import Entries, FormatError, short

_BATCH: Final = 8192
"""Rows per read."""


class EmbeddedImagesError(InvalidArgumentError):
    """The file is not a list but a dataset shard, which `read_embedded` reads."""


def read_parquet(file: BinaryIO) -> Entries:
    """Yield the rows of a Parquet file, reading only the columns that items need.

    Raises:
        FormatError: the file is not Parquet, or has no URI column.
        EmbeddedImagesError: it has a column of images, and none named `uri` or `url`, which have always made it a list.
        FailedPreconditionError: pyarrow is not installed.
    """
    pa = load_pyarrow()
    try:
        table = open_parquet(file)
        names = table.schema_arrow.names
        usable = ["" if pa.types.is_struct(column.type) else column.name for column in table.schema_arrow]
        fields = {field: names[position] for field, position in positions(usable).items()}
        if fields.get("uri", "").lower() not in ("uri", "url") and image_column(table, by_content="uri" not in fields):
            raise EmbeddedImagesError("the file has embedded images")
        if "uri" not in fields:
            raise FormatError(f"its columns are {short(names)}; accepted: {EXPECTED}; or a column of embedded images")
        line = 0
        for batch in table.iter_batches(_BATCH, columns=list(fields.values())):
            columns = dict(zip(batch.schema.names, batch.columns, strict=True))
            values = [columns[name].to_pylist() for name in fields.values()]
            for line, record in enumerate(zip(*values, strict=True), line + 1):  # noqa: B020
                yield line, dict(zip(fields, record, strict=True))
    except pa.ArrowException as error:
        raise FormatError(f"not a valid Parquet file: {error}") from None
