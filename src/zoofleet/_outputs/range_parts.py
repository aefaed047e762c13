"""Encodes a part of a job of ranges, which gets its number only when it is published."""

from __future__ import annotations

from collections.abc import Sequence

from zoofleet._outputs.base import Layout
from zoofleet._outputs.parquet import require_pyarrow
from zoofleet._outputs.parts import File, read_stored, with_files
from zoofleet._outputs.registry import FORMATS
from zoofleet._wire.sources import uri_name
from zoofleet.errors import FailedPreconditionError
from zoofleet.v1 import jobs_pb2


def encode_range_part(job: jobs_pb2.Job, stage: str, results: Sequence[bytes]) -> tuple[bytes, dict[str, bytes]]:
    """Return the part with some serialized results, and its label maps and flows by path.

    Args:
        job: the job's name and spec.
        stage: what the names of those files start with.
        results: the results.

    Raises:
        FailedPreconditionError: the format is unknown, or needs pyarrow, which is not installed.
    """
    layout, is_table = Layout.of_job(job), job.output.format == jobs_pb2.Output.FORMAT_DELTA
    if not is_table and job.output.format not in FORMATS:
        raise FailedPreconditionError(f"output format {job.output.format} is unknown to this worker")
    files: list[File] = []
    rows = read_stored(results, arrays=is_table or FORMATS[job.output.format].is_columnar)
    records = with_files(rows, lambda place: f"{stage}-{place}", files.append, of_table=is_table)
    if is_table:
        require_pyarrow()
        from zoofleet._outputs.delta.data_files import encode_data_file, table_batches, table_schema

        batches = table_batches(records, layout, job.name, uri_name(job.manifest_uri))
        part, _ = encode_data_file(batches, table_schema(layout))
    else:
        (part,) = FORMATS[job.output.format].encode(records, layout).values()
    return part, {file.name: file.data for file in files}
