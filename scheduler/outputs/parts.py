"""Parts of an output as bytes, which depend on nothing but the results: no time, no name of this process.

docs/outputs.md describes the formats for those who read them.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import DecodeError

from zoofleet._formats.base import Layout
from zoofleet._formats.records import attachment_of, harmless_name, record_of
from zoofleet._formats.registry import FORMATS
from zoofleet._tracking.frames_in_order import FramesInOrder
from zoofleet._values.results import Result
from zoofleet.errors import DataLossError, ZoofleetError
from zoofleet.scheduler.outputs.videos import BREATH, read_frames
from zoofleet.scheduler.store.versions import OUTPUT_FORMAT
from zoofleet.v1 import jobs_pb2, vision_pb2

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


@dataclass(frozen=True, slots=True)
class Part:
    """A part of an output.

    Attributes:
        files: the part itself, and after it the files that COCO's format has for what its list cannot say.
        results: the number of results in it.
        errors: the number of those that are errors.
    """

    files: tuple[File, ...]
    results: int
    errors: int

    @property
    def entry(self) -> dict[str, Any]:
        """What the manifest says of it."""
        main, *others = (file.entry for file in self.files)
        counts = {"result_count": self.results, "error_count": self.errors}
        return main | counts | ({"files": others} if others else {})


def encode_part(
    output_format: int,
    number: int,
    first: int,
    results: Sequence[bytes],
    write: Callable[[File], None],
    frames: FramesInOrder | None = None,
    *,
    last: bool = False,
    layout: Layout | None = None,
) -> Part:
    """Encode a part.

    Args:
        output_format: a value of the enum `Output.Format`.
        number: the part's number, from 0.
        first: the number of results in the parts before it.
        results: the serialized results.
        write: called with each label map and flow, from several threads. All calls have ended on return.
        frames: for a job of videos, what has seen the results before these. The part then has those of frames.
        last: whether no results follow these.
        layout: that of the job.
    """
    count = errors = 0
    encoder = FORMATS[output_format]

    def records(write_later: Callable[[File], None]) -> Iterator[dict[str, Any]]:
        """Make one record after the other, since together they take many times the memory of the results."""
        nonlocal count, errors
        for place, result, record, name in read_records(results, frames, last=last, arrays=encoder.is_columnar):
            count += 1
            errors += "error" in record
            attachment = attachment_of(result.outcome)
            if attachment is not None:
                key, path, content = attachment
                record[key] = path.replace("NAME", f"{first + place:08d}-{name}")
                write_later(File(record[key], content))
            yield record
            time.sleep(BREATH)

    with in_parallel(write) as write_later:
        files = encoder.encode(records(write_later), layout or Layout(of_frames=frames is not None), number)
    return Part(tuple(File(*file) for file in files.items()), count, errors)


@contextmanager
def in_parallel(write: Callable[[File], None]) -> Iterator[Callable[[File], None]]:
    """Yield a function that writes a file in the background. The block ends when all are written, or one has failed."""
    pending: deque[tuple[Future[None], int]] = deque()

    def write_later(file: File) -> None:
        while pending and (
            len(pending) >= _PARALLEL_WRITES or sum(size for _, size in pending) + len(file.data) > _PARALLEL_BYTES
        ):
            pending.popleft()[0].result()
        pending.append((threads.submit(write, file), len(file.data)))

    with ThreadPoolExecutor(_PARALLEL_WRITES, "output") as threads:
        yield write_later
        for future, _ in pending:
            future.result()


def read_records(
    results: Iterable[bytes], frames: FramesInOrder | None, *, last: bool, arrays: bool
) -> Iterator[tuple[int, Result, dict[str, Any], str]]:
    """Yield what `read_frames` does, for a job of any kind. `arrays` is that of `record_of`."""
    return read_frames(results, frames, last=last, arrays=arrays) if frames else _read(results, arrays=arrays)


def _read(results: Iterable[bytes], *, arrays: bool) -> Iterator[tuple[int, Result, dict[str, Any], str]]:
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


def encode_manifest(job: jobs_pb2.Job, parts: Sequence[Mapping[str, Any]]) -> bytes:
    """Return `manifest.json` of an output whose parts are all written."""
    manifest = {
        "format_version": OUTPUT_FORMAT,
        "job": job.name,
        "state": jobs_pb2.Job.State.Name(job.state).removeprefix("STATE_"),
        "format": jobs_pb2.Output.Format.Name(job.output.format).removeprefix("FORMAT_"),
    }
    return with_parts(manifest, parts)


def with_parts(manifest: Mapping[str, Any], parts: Sequence[Mapping[str, Any]]) -> bytes:
    """Return `manifest.json` with these parts and their totals."""
    totals = {
        "part_count": len(parts),
        "result_count": sum(part["result_count"] for part in parts),
        "error_count": sum(part["error_count"] for part in parts),
        "parts": list(parts),
    }
    return json.dumps({**manifest, **totals}, indent=1).encode() + b"\n"
