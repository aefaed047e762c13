"""Parts of an output as bytes, which depend on nothing but the results: no time, no name of this process.

docs/outputs.md describes the formats for those who read them.
"""

from __future__ import annotations

import hashlib
import json
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import DecodeError

from zoofleet._formats import parquet
from zoofleet._formats.records import attachment_of, harmless_name, record_of
from zoofleet._tracking.frames_in_order import FramesInOrder
from zoofleet._values.results import Result
from zoofleet.errors import DataLossError, ZoofleetError
from zoofleet.scheduler.outputs.videos import BREATH, coco_data_set, read_frames
from zoofleet.scheduler.store.versions import OUTPUT_FORMAT
from zoofleet.v1 import jobs_pb2, vision_pb2

Format = jobs_pb2.Output

SUFFIXES: Final[Mapping[int, str]] = {
    Format.FORMAT_JSONL: "jsonl",
    Format.FORMAT_PARQUET: "parquet",
    Format.FORMAT_COCO: "json",
}

_COCO_NAME: Final = re.compile(r"(?:.*/)?(?:COCO_\w+_)?(\d{12})(?:\.\w+)?")
"""Names of COCO's images, such as `val2017/000000000139.jpg` or `COCO_val2014_000000000042.jpg`."""

_MADE_UP_IDS: Final = 1 << 52
"""The least image id that is made up: above COCO's own, and still exact in programs that read numbers as doubles."""

_PARALLEL_WRITES: Final = 32
_PARALLEL_BYTES: Final = 64 * 1024 * 1024
"""Maximum label maps and flows of a part that are written at once, and their maximum total size."""

_encode: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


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
    """
    count = errors = 0

    def records(write_later: Callable[[File], None]) -> Iterator[dict[str, Any]]:
        """Make one record after the other, since together they take many times the memory of the results."""
        nonlocal count, errors
        arrays = output_format == Format.FORMAT_PARQUET
        read = read_frames(results, frames, last=last) if frames else _read(results, arrays=arrays)
        for place, result, record, name in read:
            count += 1
            errors += "error" in record
            attachment = attachment_of(result.outcome)
            if attachment is not None:
                key, path, content = attachment
                record[key] = path.replace("NAME", f"{first + place:08d}-{name}")
                write_later(File(record[key], content))
            yield record
            time.sleep(BREATH)

    names = part_names(output_format, number)
    with in_parallel(write) as write_later:
        rows = records(write_later)
        if output_format == Format.FORMAT_PARQUET:
            data: tuple[bytes, ...] = (parquet.encode(rows),)
        elif output_format == Format.FORMAT_COCO and frames:
            data_set, failed = coco_data_set(number, rows, image_id)
            names, data = (names[0], names[2]), (_json_line(data_set), b"".join(map(_json_line, failed)))
        elif output_format == Format.FORMAT_COCO:
            data = _encode_coco(rows)
        else:
            data = (b"".join(map(_json_line, rows)),)
    return Part(tuple(map(File, names, data)), count, errors)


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


def part_names(output_format: int, number: int) -> tuple[str, ...]:
    """Return the names of the files of a part, the part itself first."""
    main = f"part-{number:05d}.{SUFFIXES[output_format]}"
    if output_format != Format.FORMAT_COCO:
        return (main,)
    return main, f"images-{number:05d}.jsonl", f"errors-{number:05d}.jsonl"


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


def _encode_coco(records: Iterable[Mapping[str, Any]]) -> tuple[bytes, bytes, bytes]:
    """Return COCO's list of detections, the image id of each item, and the errors."""
    rows, images, errors = [], [], []
    for record in records:
        image = image_id(record["item"])
        images.append(_json_line({"item": record["item"], "image_id": image}))
        if "error" in record:
            errors.append(_json_line(record))
        elif record["boxes"]:
            rows.append(_encode(list(_coco_rows(record, image)))[1:-1].encode())
    return b"[" + b",\n".join(rows) + b"]\n", b"".join(images), b"".join(errors)


def image_id(item_id: str) -> int:
    """Return the COCO id of an item: the number that its id is, or that its name has where COCO's images have theirs.

    Other items have a number made of the SHA-256 of their id, so that it is the same in every part and job.
    """
    if re.fullmatch(r"\d{1,15}", item_id, re.ASCII):
        return int(item_id)
    if named := _COCO_NAME.fullmatch(item_id):
        return int(named[1])
    return _MADE_UP_IDS + int.from_bytes(hashlib.sha256(item_id.encode()).digest()[:8]) % _MADE_UP_IDS


def _coco_rows(record: Mapping[str, Any], image: int) -> Iterator[dict[str, Any]]:
    """Yield the detections of a record as COCO's results format has them."""
    for place, (x0, y0, x1, y1) in enumerate(record["boxes"]):
        row = {
            "image_id": image,
            "category_id": record["labels"][place],  # the catalog's lists of COCO's categories are by id
            "bbox": [x0, y0, round(x1 - x0, 2), round(y1 - y0, 2)],
            "score": record["scores"][place],
        }
        if "masks" in record:
            row["segmentation"] = record["masks"][place]
        if "keypoints" in record:
            row["keypoints"] = [number for point in record["keypoints"][place] for number in point]
        yield row


def _json_line(record: Mapping[str, Any]) -> bytes:
    return f"{_encode(record)}\n".encode()


def encode_manifest(job: jobs_pb2.Job, parts: Sequence[Mapping[str, Any]]) -> bytes:
    """Return `manifest.json` of an output whose parts are all written."""
    manifest = {
        "format_version": OUTPUT_FORMAT,
        "job": job.name,
        "state": jobs_pb2.Job.State.Name(job.state).removeprefix("STATE_"),
        "format": jobs_pb2.Output.Format.Name(job.output.format).removeprefix("FORMAT_"),
        "part_count": len(parts),
        "result_count": sum(part["result_count"] for part in parts),
        "error_count": sum(part["error_count"] for part in parts),
        "parts": list(parts),
    }
    return json.dumps(manifest, indent=1).encode() + b"\n"
