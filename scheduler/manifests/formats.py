"""The formats of manifests. Each gives its lines as values; a bad line becomes a row with an error."""

from __future__ import annotations

import csv
import gzip
import hashlib
import io
import json
import posixpath
import re
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from types import MappingProxyType
from typing import BinaryIO, Final, NamedTuple, cast
from urllib.parse import quote

from google.protobuf.timestamp_pb2 import Timestamp

from zoofleet._media.sources import VIDEO_SUFFIXES
from zoofleet._serving.storage.schemes import BUCKETS
from zoofleet._serving.storage.storage import Storage
from zoofleet._serving.storage.uris import redacted, shown
from zoofleet._wire.limits import MAX_ITEM_ID_BYTES
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError, ZoofleetError

__all__ = ["Row", "is_listing", "read_rows", "shortened"]

_BLOCK: Final = 256 * 1024
"""Characters that are read at once."""

_BATCH: Final = 8192
"""Rows of a Parquet file that are read at once."""

_MAX_LINE: Final = 1024 * 1024
"""Most characters of a line."""

_MAX_URI: Final = 16 * 1024
"""Most characters of a URI. Web servers take 8 KiB or so."""

_COLUMNS: Final = ("uri", "uri2", "item_id", "deadline")
_HEADER: Final = "a column 'uri' or 'url', and if needed 'uri2', 'item_id' and 'deadline'"
_DECODER: Final = json.JSONDecoder()
_PLAIN_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", re.ASCII)
"""How most times are written. Protobuf takes ten times as long to read one as `datetime` does."""

_Lines = Iterator[tuple[int, object]]
"""Numbers of lines, from 1, with what stands there as JSON has it: a URI, a list of two, a mapping, or a ValueError."""


class Row(NamedTuple):
    """What a line says of an item; or its error, and `line N` as its id."""

    line: int
    item_id: str
    uris: Sequence[str] = ()
    deadline: Timestamp | None = None
    error: ZoofleetError | None = None


def is_listing(uri: str) -> bool:
    """Return whether a manifest is a folder or a pattern, whose files are the items, rather than a file."""
    return _path(uri).endswith("/") or (not uri.startswith("http") and re.search(r"[*?[]", uri) is not None)


def _path(uri: str) -> str:
    return uri if uri.startswith("file:") else uri.partition("?")[0]


def read_rows(storage: Storage, uri: str, start: int = 0, after: str = "") -> Iterator[Row]:
    """Read the rows of a manifest, or make them of the files in a folder or of a pattern, or of a single video.

    Args:
        storage: reads the manifest.
        uri: the manifest.
        start: of a folder or pattern, the number of rows before `after` and with it.
        after: of a folder or pattern, the last file to leave out, which need not exist any more; empty for none.

    Raises:
        ZoofleetError: as `read_manifest`.
    """
    if is_listing(uri):
        yield from (_row(line, file, "") for line, file in enumerate(storage.list(uri, after), start + 1))
        return
    folder, _, name = _path(uri).rpartition("/")
    suffix = posixpath.splitext(name.lower().removesuffix(".gz"))[1]
    if suffix in VIDEO_SUFFIXES:
        yield _row(1, uri, "")
        return
    with storage.open(uri) as file:
        # By its first bytes, not by its name: some web servers unpack what they send.
        is_packed = file.read(2) == b"\x1f\x8b"
        file.seek(0)
        content = cast(BinaryIO, gzip.GzipFile(fileobj=file)) if is_packed else file
        try:
            yield from (_row(line, value, f"{folder}/") for line, value in _FORMATS.get(suffix, _text)(content))
        except (EOFError, OSError, zlib.error, _FormatError) as error:
            raise InvalidArgumentError(f"manifest {shown(uri)}: {error}") from None


class _FormatError(Exception):
    """A file as a whole is not in its format."""


def _text(file: BinaryIO) -> _Lines:
    return _parsed(file, str)


def _json_lines(file: BinaryIO) -> _Lines:
    return _parsed(file, _from_json)


def _from_json(text: str) -> object:
    value, end = _DECODER.raw_decode(text)
    if end != len(text):
        raise ValueError(f"more follows at character {end + 1}")
    return value


def _parsed(file: BinaryIO, parse: Callable[[str], object]) -> _Lines:
    """Parse the lines of a file that are not blank."""
    for number, line in _lines(file):
        if text := line.strip():
            try:
                if len(text) > _MAX_LINE:
                    raise ValueError(f"more than {_MAX_LINE} characters")
                value = parse(text)
            except (ValueError, RecursionError) as error:
                value = ValueError(f"{_short(text)} cannot be read: {error}")
            yield number, value


def _named(names: Sequence[str]) -> list[str]:
    """Return a table's columns as `_COLUMNS` has them, in whatever case. `url` stands for a `uri` that is missing."""
    given = [name.strip().lower() for name in names]
    return given if "uri" in given else ["uri" if name == "url" else name for name in given]


def _table(file: BinaryIO) -> _Lines:
    """Read CSV, whose separator is the one that the header has."""
    lines = _lines(file)
    start, header = next(((number, line) for number, line in lines if line.strip()), (0, ""))
    for delimiter in ",;\t|":
        names = _named(next(csv.reader([header], delimiter=delimiter), []))
        if "uri" in names:
            break
    else:
        if header:
            raise _FormatError(f"line {start} is {_short(header)}; accepted: a header with {_HEADER}")
        return
    waiting: deque[tuple[int, str]] = deque()
    taken: list[tuple[int, str]] = []

    def feed() -> Iterator[str]:
        while (line := waiting.popleft() if waiting else next(lines, None)) is not None:
            taken.append(line)
            yield line[1] + "\n"

    records = csv.reader(feed(), delimiter=delimiter, strict=True)
    while True:
        taken.clear()
        try:
            record = next(records, None)
            if record is None:
                return
            values = dict(zip(names, map(str.strip, record), strict=False))
            if "\n" in values.get("uri", ""):
                raise csv.Error("a quotation mark is not closed")
            if any(values.values()):
                yield taken[0][0], values
        except csv.Error as error:
            yield taken[0][0], ValueError(f"{_short(taken[0][1])} is no CSV: {error}")
            # A quotation mark that is not closed has taken further lines, which are read again.
            waiting.extendleft(reversed(taken[1:]))
            records = csv.reader(feed(), delimiter=delimiter, strict=True)


def _parquet(file: BinaryIO) -> _Lines:
    try:
        import pyarrow as pa
        from pyarrow import parquet
    except ImportError:
        raise FailedPreconditionError("Parquet manifests need pyarrow: pip install 'zoofleet[parquet]'") from None
    try:
        table = parquet.ParquetFile(file)
        there = table.schema_arrow.names
        names = [name for name, known in zip(there, _named(there), strict=True) if known in _COLUMNS]
        if "uri" not in _named(names):
            raise _FormatError(f"its columns are {there}; accepted: {_HEADER}")
        line = 0
        for batch in table.iter_batches(_BATCH, columns=names):
            columns = [column.to_pylist() for column in batch.columns]
            for line, record in enumerate(zip(*columns, strict=True), line + 1):  # noqa: B020
                yield line, dict(zip(_named(batch.schema.names), record, strict=True))
    except pa.ArrowException as error:
        raise _FormatError(f"it is no Parquet: {error}") from None


_FORMATS: Final = MappingProxyType(
    {
        ".jsonl": _json_lines,
        ".ndjson": _json_lines,
        ".json": _json_lines,
        ".csv": _table,
        ".tsv": _table,
        ".parquet": _parquet,
    }
)


def _lines(file: BinaryIO) -> Iterator[tuple[int, str]]:
    """Return the lines of a text in UTF-8, UTF-16 or UTF-32, with their numbers and without their ends.

    One that is longer than `_MAX_LINE` has lost some of its middle, and is longer still.
    """
    encoding = json.detect_encoding(file.read(4))
    file.seek(0)
    # Bytes that are no UTF-8 spoil their line alone.
    errors = "surrogateescape" if encoding.startswith("utf-8") else "replace"
    text = io.TextIOWrapper(file, encoding, errors)
    number, rest = 1, ""
    while block := text.read(_BLOCK):
        *lines, last = block.split("\n")
        if lines:
            lines[0] = rest + lines[0]
            yield from enumerate(lines, number)
            number += len(lines)
            rest = ""
        rest = (rest + last)[: _MAX_LINE + 1]
    yield number, rest


def _row(line: int, value: object, folder: str) -> Row:
    try:
        if isinstance(value, ValueError):
            raise value
        given = value if isinstance(value, dict) else {"uri": value}
        text = given.get("uri")
        # Nearly all lines have one URI in ASCII: for them, the checks are these few.
        if isinstance(text, str) and 0 < len(text) <= _MAX_URI and text.isascii() and "uri2" not in given:
            texts: Sequence[str] = (text,)
        else:
            texts = _texts(given)
        item_id = given.get("item_id")
        if item_id is None or item_id == "":
            item_id = shortened(" ".join(texts), MAX_ITEM_ID_BYTES)
        elif isinstance(item_id, int) and not isinstance(item_id, bool):
            item_id = str(item_id)
        elif not isinstance(item_id, str) or len(item_id.encode()) > MAX_ITEM_ID_BYTES:
            said = f"a whole number, or a text of at most {MAX_ITEM_ID_BYTES} bytes"
            raise ValueError(f"item_id is {_short(item_id)}; accepted: {said}")
        if item_id.startswith("line ") and item_id[5:].isdecimal():
            raise ValueError(f"item_id is {item_id!r}, which is kept for lines with errors")
        deadline = given.get("deadline")
        uris = [text if "://" in text else _joined(folder, text) for text in texts]
        return Row(line, item_id, uris, _deadline(deadline) if deadline else None)
    except ValueError as error:  # also of text that is no UTF-8
        return Row(line, f"line {line}", error=InvalidArgumentError(f"line {line}: {redacted(str(error))}"))


def _texts(given: dict[str, object]) -> Sequence[str]:
    """Return the one or two URIs of an item, as they are written.

    Raises:
        ValueError: they are none.
    """
    uri = given.get("uri") or given.get("uris") or given.get("url")
    texts = uri if isinstance(uri, list) else [uri]
    if second := given.get("uri2"):
        texts = [*texts, second]
    if not 1 <= len(texts) <= 2:
        raise ValueError(f"{len(texts)} URIs, {_short(texts)}; accepted: one, or two for a pair")
    for text in texts:
        if not isinstance(text, str) or not text:
            raise ValueError(f"uri is {_short(text)}; accepted: a text")
        if len(text) > _MAX_URI or not _is_utf8(text):
            raise ValueError(f"uri is {_short(text)}; accepted: UTF-8, at most {_MAX_URI} characters")
    return cast(Sequence[str], texts)


def _is_utf8(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _short(value: object) -> str:
    """Return a value as a message shows it."""
    return repr(value[:80] if isinstance(value, str) else value)[:200]


def shortened(text: str, most: int) -> str:
    """Return a URI as an id of `most` bytes: one that is too long is cut before its query, and ends with a hash."""
    if len(text.encode()) <= most:
        return text
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    return text.partition("?")[0].encode()[: most - 17].decode(errors="ignore") + "~" + digest


def _joined(folder: str, path: str) -> str:
    """Return the URI of a path in the manifest's folder, or of an absolute path, which is a file's."""
    if path.startswith("/"):
        return "file://" + quote(path)
    scheme, _, place = folder.partition("://")
    path = path if scheme in BUCKETS else quote(path)
    if "./" in path:  # also `../`, which buckets do not know
        host, _, top = place.partition("/")
        return f"{scheme}://{host}{posixpath.normpath(f'/{top}{path}')}"
    return folder + path


def _deadline(value: object) -> Timestamp:
    deadline = Timestamp()
    try:
        if isinstance(value, str) and _PLAIN_TIME.fullmatch(value):
            value = datetime.fromisoformat(value)
        if isinstance(value, datetime):
            deadline.FromDatetime(value if value.tzinfo else value.replace(tzinfo=UTC))
        else:
            deadline.FromJsonString(cast(str, value))
    except (ValueError, TypeError, AttributeError):
        raise ValueError(f"deadline is {_short(value)}; accepted: a time such as 2026-01-31T12:00:00Z") from None
    return deadline
