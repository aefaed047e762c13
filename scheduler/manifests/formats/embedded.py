"""Streams the images that are embedded in a Parquet file, as in Hugging Face datasets."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, BinaryIO, Final

from zoofleet._media.discovery import HEAD_BYTES, FileKind, kind_of
from zoofleet.errors import DataLossError, FailedPreconditionError, InvalidArgumentError, ZoofleetError
from zoofleet.scheduler.manifests.formats.members import Member

_NAMES: Final = ("image", "img", "images", "jpg", "jpeg", "png", "webp", "image_bytes", "image_data", "video", "mp4")
"""Names of the column with the media, the most likely first."""

_BATCH_ROWS: Final = 64
_BATCH_BYTES: Final = 4 * 1024 * 1024
_BUFFER_BYTES: Final = 1024 * 1024
_ROW_POSITIONS: Final = 1 << 20
"""Positions that each row has for the images of a list."""


class NoImagesError(InvalidArgumentError):
    """A Parquet file has no column of embedded images."""


def load_pyarrow() -> Any:
    """Return the module, or raise FailedPreconditionError if it is not installed."""
    try:
        import pyarrow.parquet
    except ImportError:
        raise FailedPreconditionError(
            "Parquet manifests require pyarrow: run pip install '.[parquet]' in a clone of Zoofleet"
        ) from None
    return pyarrow


def open_parquet(file: BinaryIO) -> Any:
    """Open a Parquet file so that it is read a page at a time, not a row group at a time."""
    return load_pyarrow().parquet.ParquetFile(
        file, buffer_size=_BUFFER_BYTES, pre_buffer=False, page_checksum_verification=True
    )


def image_column(table: Any, *, by_content: bool = True) -> str | None:
    """Return the column with the images: binary, a struct with `bytes`, or a list of either. None if there is none.

    Args:
        table: the open file.
        by_content: also accept a binary column of an unusual name if its first value is an image or video.
    """
    types = load_pyarrow().types

    def is_binary(kind: Any) -> bool:
        return bool(types.is_binary(kind) or types.is_large_binary(kind) or types.is_binary_view(kind))

    ranked: list[tuple[int, bool, int, str]] = []
    for column in table.schema_arrow:
        kind = getattr(column.type, "value_type", column.type)  # of a list or a dictionary
        is_struct = types.is_struct(kind) and any(part.name == "bytes" and is_binary(part.type) for part in kind)
        if is_struct or is_binary(kind):
            rank = _NAMES.index(column.name.lower()) if column.name.lower() in _NAMES else len(_NAMES)
            ranked.append((rank, not is_struct, len(ranked), column.name))
    for rank, is_plain, _, name in sorted(ranked):
        if rank < len(_NAMES) or not is_plain or (by_content and _starts_with_media(table, name)):
            return name
    return None


def _starts_with_media(table: Any, column: str) -> bool:
    for batch in table.iter_batches(1, columns=[column], use_threads=False):
        for member in _members(0, batch.column(0)[0].as_py()):
            if isinstance(data := member.content, bytes):
                return kind_of("", lambda _: data[:HEAD_BYTES]) in (FileKind.IMAGE, FileKind.VIDEO)
    return False


def read_embedded(file: BinaryIO, start: int) -> Iterator[Member]:
    """Yield the images from position `start` on. A damaged row group costs only its own unread rows.

    Raises:
        NoImagesError: the file has no column of images.
        FailedPreconditionError: pyarrow is not installed.
        ZoofleetError: the storage has failed. Damage is not raised, but yielded.
    """
    try:
        table = open_parquet(file)
        column = image_column(table)
        groups = [table.metadata.row_group(index) for index in range(table.num_row_groups)]
    except ZoofleetError:
        raise
    except Exception as error:  # noqa: BLE001 - pyarrow raises many classes for a damaged file
        yield Member(0, "", DataLossError(f"all rows are unreadable: {_reason(error)}"))
        return
    if column is None:
        raise NoImagesError(
            f"its columns are {str(table.schema_arrow.names)[:200]}; accepted: a column of images, either binary or a "
            "struct with 'bytes'"
        )
    end = 0
    for index, group in enumerate(groups):
        row, end = end, end + group.num_rows
        if end <= max(row, start // _ROW_POSITIONS):
            continue
        size = max(1, min(_BATCH_ROWS, _BATCH_BYTES * group.num_rows // max(group.total_byte_size, 1)))
        reason = "the row group ends early"
        try:
            for batch in table.iter_batches(size, [index], [column], use_threads=False):
                for value in batch.column(0):
                    if row >= start // _ROW_POSITIONS:
                        yield from (member for member in _members(row, value.as_py()) if member.position >= start)
                    row += 1
        except ZoofleetError:
            raise
        except Exception as error:  # noqa: BLE001 - as above
            reason = _reason(error)
        if row < end:
            lost = DataLossError(f"rows {row} to {end - 1} are unreadable: {reason}")
            yield Member(row * _ROW_POSITIONS, f"#{row}", lost)


def _reason(error: Exception) -> str:
    return ascii(str(error).partition("\n")[0][:160])[1:-1]


def _members(row: int, value: Any) -> Iterator[Member]:
    for index, image in enumerate(value if isinstance(value, list) and value else [value]):
        data, path = (image["bytes"], image.get("path")) if isinstance(image, dict) else (image, None)
        position = row * _ROW_POSITIONS + index
        item_id = f"#{row}.{index}" if isinstance(value, list) else f"#{row}"
        if not (isinstance(path, str) and path):
            yield Member(position, item_id, data or InvalidArgumentError(f"row {row} has no image"))
        else:  # the path identifies the image even if rows before it are removed
            yield Member(position, f"{item_id}/{path}", data or b"", f"/{path}", "" if data else path)
