"""Gives the staged parts of a job of ranges their names, in the order of their commits."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final

from zoofleet._outputs.delta.log import DataFile
from zoofleet._outputs.range_parts import encode_range_part
from zoofleet._outputs.registry import FORMATS
from zoofleet.scheduler.outputs.folder import Folder
from zoofleet.scheduler.outputs.log import Slice
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.scheduler.queue.staging import Staging, staged_entry
from zoofleet.v1 import jobs_pb2, vision_pb2

if TYPE_CHECKING:
    from zoofleet.scheduler.outputs.delta.sink import TableSink

BATCH_PARTS: Final = 256
"""Parts that are published in one step."""

_PARALLEL_MOVES: Final = 32
_PUBLIC_KEYS: Final = ("bytes", "sha256", "result_count", "error_count")

Entry = Mapping[str, Any]


def stage_results(staging: Staging, job: JobRecord, stage: str, part: Slice) -> Entry:
    """Encode and stage results from the log, as a worker's are, and return the part's entry. This blocks."""
    # An item that never ran keeps its row in a table.
    results = part.stored if job.spec.output.format == jobs_pb2.Output.FORMAT_DELTA else part.results
    data, files = encode_range_part(job.to_proto(), stage, results)
    staging.write(stage, data, files)
    errors = sum(vision_pb2.Result.FromString(result).HasField("error") for result in results)
    return staged_entry(stage, len(data), hashlib.sha256(data).hexdigest(), len(results), errors, has_files=bool(files))


def publish_parts(staging: Staging, folder: Folder, job: JobRecord, first: int, staged: Sequence[Entry]) -> list[Entry]:
    """Publish a folder's parts from the number `first` on, and return their entries in the manifest. This blocks."""
    output_format = job.spec.output.format
    if not first:
        folder.take(job.job_id)

    def publish(number: int, entry: Entry) -> Entry:
        (name,) = FORMATS[output_format].part_names(number)
        folder.set_aside(output_format, number, entry["sha256"])
        staging.publish(entry, name)
        return {"name": name} | {key: entry[key] for key in _PUBLIC_KEYS}

    with ThreadPoolExecutor(_PARALLEL_MOVES, "output") as threads:
        return list(threads.map(publish, range(first, first + len(staged)), staged))


def publish_files(
    staging: Staging, sink: TableSink, job: JobRecord, earlier: Sequence[Entry], staged: Sequence[Entry]
) -> list[Entry]:
    """Do the same for the data files of a table, which follow those of the `earlier` entries."""
    if not earlier:
        sink.table.ensure()
    files = [
        DataFile(f"part-{job.job_id}-{entry['sha256'][:16]}.parquet", entry["bytes"], entry["result_count"])
        for entry in staged
    ]
    with ThreadPoolExecutor(_PARALLEL_MOVES, "output") as threads:
        list(threads.map(staging.publish, staged, [file.name for file in files]))
    entries = list(earlier)
    for file in files:
        entries.append(sink.add_file(entries, file))
    return entries[len(earlier) :]
