"""Reads which results an earlier output has: a job's output folder, or the `--out` folder of a command."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from typing import Any, BinaryIO, Final, NamedTuple

from zoofleet.errors import (
    FailedPreconditionError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    ZoofleetError,
)

RESULTS_FILE: Final = "results.jsonl"
VIDEOS_FOLDER: Final = "_videos"
"""The subfolder of an output that `submit` gives to the videos among its images."""

_FORMAT_VERSION: Final = 1
"""The newest `format_version` of `manifest.json` that this module understands."""

_MAX_LINE_BYTES: Final = 1 << 29
_COLUMNS: Final = ("item", "video", "model", "error", "source", "source_version", "task_digest")
_OUTCOME_START: Final = re.compile(rb',"task_digest":"\w+"(?=,"task":)')

Opener = Callable[[str], BinaryIO]
"""Opens a path or URI. It raises NotFoundError if there is no such file, and otherwise only errors of Zoofleet."""


class Entry(NamedTuple):
    """What a record says about one result. Fields that the record lacks are empty.

    Attributes:
        name: the item's id, or the video's name.
        model: the model that ran.
        is_frame: whether the result is of a video's frame.
        failed: whether it is an error.
        source: the record's `source`.
        version: its `source_version`.
        digest: its `task_digest`.
    """

    name: str
    model: str
    is_frame: bool
    failed: bool
    source: str
    version: str
    digest: str


def read_output(location: str, opener: Opener, shown: str) -> Iterator[Entry]:
    """Yield the results of an output.

    Args:
        location: the path or URI of the folder, or of a JSON Lines file of results.
        opener: opens its files.
        shown: the location as messages show it.

    Raises:
        NotFoundError: there is no output, or one of its parts is missing.
        InvalidArgumentError: the output is damaged, or in COCO's format.
        FailedPreconditionError: it needs pyarrow or a newer version of Zoofleet.
        ZoofleetError: what `opener` and its files raise.
    """
    folder = location.rstrip("/")
    try:
        lines = _find(opener, folder if location.endswith(".jsonl") else f"{folder}/{RESULTS_FILE}")
        if lines is not None:
            with lines:
                yield from _read_lines(lines, RESULTS_FILE)
        jobs = [each for each in (folder, f"{folder}/{VIDEOS_FOLDER}") if _has_job_output(opener, each)]
        if lines is None and not jobs:
            raise NotFoundError(f"it has no {RESULTS_FILE} or manifest.json")
        for each in jobs:
            yield from _read_parts(opener, each)
    except (NotFoundError, InvalidArgumentError, FailedPreconditionError, PermissionDeniedError) as error:
        raise type(error)(f"cannot read the earlier output {shown} (--skip-done): {error}") from None


def entries_of(line: bytes) -> list[Entry]:
    """Return the results in a line of JSON Lines: one, or those of a frame in `results.jsonl`.

    Raises:
        ValueError: the line is not a result.
    """
    # The identifying keys come first, and what follows them may be many kilobytes of numbers.
    if line.startswith(b'{"item":"') and line.endswith(b"}\n") and (found := _OUTCOME_START.search(line)):
        line = line[: found.end()] + b"}"
    try:
        record = json.loads(line.decode("utf-8-sig") if line.startswith(b"\xef") else line.decode())
        if "results" in record:
            return [_entry(result | {"video": record["video"]}) for result in record["results"]]
        return [_entry(record)]
    except (KeyError, TypeError, AttributeError, RecursionError):
        raise ValueError("not a result") from None


def _entry(record: dict[str, Any]) -> Entry:
    get = record.get
    name, model, video = get("video") or record["item"], record["model"], get("video")
    source, version, digest = get("source") or "", get("source_version") or "", get("task_digest") or ""
    if not type(name) is type(model) is type(source) is type(version) is type(digest) is str:
        raise TypeError
    return Entry(name, model, bool(video), get("error") is not None, source, version, digest)


def _find(opener: Opener, location: str) -> BinaryIO | None:
    try:
        return opener(location)
    except NotFoundError:
        return None


def _has_job_output(opener: Opener, folder: str) -> bool:
    for name in ("manifest.json", "_job.json"):
        with suppress(NotFoundError), opener(f"{folder}/{name}"):
            return True
    return False


def _read_parts(opener: Opener, folder: str) -> Iterator[Entry]:
    file = _find(opener, f"{folder}/manifest.json")
    if file is None:
        # The job has not finished, so any of a video's segments may be missing.
        yield from (entry for entry in _read_unlisted_parts(opener, folder) if not entry.is_frame)
        return
    with file:
        parts = _listed_parts(file.read(_MAX_LINE_BYTES))
    for name, expected in parts:
        if (file := _find(opener, f"{folder}/{name}")) is None:
            raise NotFoundError(f"{name} is missing")
        found = 0
        for entry in _read_part(file, name):
            found += 1
            yield entry
        if found != expected:
            raise InvalidArgumentError(f"{name} has {found} results, but manifest.json lists {expected}")


def _listed_parts(data: bytes) -> list[tuple[str, int]]:
    try:
        manifest = json.loads(data)
        if (version := manifest.get("format_version", 1)) > _FORMAT_VERSION:
            raise FailedPreconditionError(f"it has format version {version}; upgrade Zoofleet")
        return [(part["name"].rpartition("/")[2], int(part["result_count"])) for part in manifest["parts"]]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError):
        raise InvalidArgumentError("manifest.json is damaged, or is not that of a job's output") from None


def _read_unlisted_parts(opener: Opener, folder: str) -> Iterator[Entry]:
    for number in count():
        for name in (f"part-{number:05d}.{suffix}" for suffix in ("jsonl", "parquet", "json")):
            if (file := _find(opener, f"{folder}/{name}")) is not None:
                yield from _read_part(file, name)
                break
        else:
            return


def _read_part(file: BinaryIO, name: str) -> Iterator[Entry]:
    with file:
        if name.endswith(".json"):
            raise InvalidArgumentError("the COCO format does not record sources; accepted: JSON Lines or Parquet")
        yield from (_read_parquet if name.endswith(".parquet") else _read_lines)(file, name)


def _read_lines(file: BinaryIO, name: str) -> Iterator[Entry]:
    for number, line in enumerate(iter(lambda: file.readline(_MAX_LINE_BYTES), b""), 1):
        try:
            yield from entries_of(line)
        except ValueError as error:
            # A run that is killed, or still writing, leaves an incomplete last line.
            is_partial = isinstance(error, json.JSONDecodeError | UnicodeError) and len(line) < _MAX_LINE_BYTES
            is_torn = is_partial and re.fullmatch(rb'\{("[^\r\n]*)?', line)
            if line.strip() and not is_torn:
                raise InvalidArgumentError(f"line {number} of {name} is not a result") from None


def _read_parquet(file: BinaryIO, name: str) -> Iterator[Entry]:
    try:
        import pyarrow as pa
        from pyarrow import parquet
    except ImportError:
        raise FailedPreconditionError("Parquet requires pyarrow: run pip install '.[parquet]' in a clone") from None
    try:
        table = parquet.ParquetFile(file, pre_buffer=False)
        columns = [column for column in _COLUMNS if column in table.schema_arrow.names]
        for batch in table.iter_batches(8192, columns=columns, use_threads=False):
            yield from map(_entry, batch.to_pylist())
    except ZoofleetError:
        raise
    except (pa.ArrowException, OSError, ValueError, KeyError, TypeError):
        raise InvalidArgumentError(f"{name} is damaged, or is not a Parquet file of results") from None
