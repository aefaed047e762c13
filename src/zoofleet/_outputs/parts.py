"""Turns results into the records and files of an output's part, on schedulers and on workers."""

from __future__ import annotations

import hashlib
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import DecodeError

from zoofleet._outputs.records import attachment_of, frame_rows, harmless_name, record_of
from zoofleet._values.outcomes.flow import stored_path
from zoofleet._values.results import Result
from zoofleet._values.video import FrameResults
from zoofleet.errors import DataLossError, ZoofleetError
from zoofleet.v1 import vision_pb2

Row = tuple[int, Result, dict[str, Any], str]
"""A result's place in its part, the result, its record, and a harmless name for its file."""

TABLE_FILES: Final = "_zoofleet"
"""The subfolder of a table for files other than its data. Delta's `VACUUM` spares names that begin with `_`."""

BREATH: Final = 0.0001
"""A pause between results, in which the event loop gets the interpreter. Otherwise it waits 5 ms for it each time."""

BUCKET_WRITES: Final = 128
"""The files of one part that are written to a bucket at once: 1,280 per second if each takes 100 ms."""

_PARALLEL_WRITES: Final = 32
_PARALLEL_BYTES: Final = 64 * 1024 * 1024
"""Maximum label maps and flows of a part that are written at once, and their maximum total size."""


@dataclass(frozen=True, slots=True)
class File:
    """A file beside others.

    Attributes:
        name: its path under the output's folder.
        data: its bytes.
    """

    name: str
    data: bytes

    @property
    def entry(self) -> dict[str, Any]:
        """What the manifest says of it."""
        return {"name": self.name, "bytes": len(self.data), "sha256": hashlib.sha256(self.data).hexdigest()}


@contextmanager
def in_parallel(write: Callable[[File], None], folder: str = "file:") -> Iterator[Callable[[File], None]]:
    """Yield a function that writes a file in the background. The block ends when all are written, or one has failed.

    If the URI of their `folder` is in a bucket, more files are written at once.
    """
    most = _PARALLEL_WRITES if folder.startswith("file:") else BUCKET_WRITES
    pending: deque[tuple[Future[None], int]] = deque()

    def write_later(file: File) -> None:
        while pending and (len(pending) >= most or sum(size for _, size in pending) + len(file.data) > _PARALLEL_BYTES):
            pending.popleft()[0].result()
        pending.append((threads.submit(write, file), len(file.data)))

    with ThreadPoolExecutor(most, "output") as threads:
        yield write_later
        for future, _ in pending:
            future.result()


def read_stored(results: Iterable[bytes], *, arrays: bool) -> Iterator[Row]:
    """Yield stored results, each with its place, its record and a harmless name.

    One that is broken, since its worker was, becomes an error.
    """
    for place, data in enumerate(results):
        message = vision_pb2.Result()
        try:
            message.ParseFromString(data)
            result = Result.from_proto(message)
            record = record_of(result, arrays=arrays)
        except (DecodeError, ZoofleetError, ValueError) as error:
            result = Result(message.item_id, message.model, DataLossError(f"the stored result is corrupt: {error}"))
            record = record_of(result)
        yield place, result, record, harmless_name(result.item_id)


def frame_name(video: str, index: int) -> str:
    """Return a harmless name for the file of a frame."""
    return f"{harmless_name(video)[-80:]}-{index}"


def file_path(pattern: str, unique: str, name: str, crc32: int | None) -> str:
    """Return the path of a label map or flow in an output's folder. Only a table's have a checksum."""
    if crc32 is None:
        return pattern.replace("NAME", f"{unique}-{name}")
    return f"{TABLE_FILES}/{pattern}".replace("NAME", f"{unique}-{crc32:08x}-{name}")


def rows_of_frame(place: int, frame: FrameResults, *, arrays: bool) -> Iterator[Row]:
    """Yield a row for each result of a frame, which came with the segment's result at `place`."""
    name = frame_name(frame.video, frame.frame_index)
    for result, record in zip(frame.results, frame_rows(frame, arrays=arrays), strict=True):
        yield place, result, record, name


def with_files(
    rows: Iterable[Row], unique: Callable[[int], str], write: Callable[[File], None], *, of_table: bool = False
) -> Iterator[dict[str, Any]]:
    """Yield records one by one, since together they take many times the memory of the results.

    Args:
        rows: the results.
        unique: returns what the file name of the result at a place starts with.
        write: called with each label map and flow.
        of_table: whether they are a table's files, which are never overwritten with other content.
    """
    for count, (place, result, record, name) in enumerate(rows, 1):
        attachment = None
        if (sent := stored_path(result.outcome)) is not None:
            record["flow"] = sent.as_posix()
        elif (attachment := attachment_of(result.outcome)) is not None:
            key, path, content = attachment
            record[key] = file_path(path, unique(place), name, zlib.crc32(content) if of_table else None)
            write(File(record[key], content))
        yield record
        if attachment is not None or not count % 8:
            time.sleep(BREATH)
