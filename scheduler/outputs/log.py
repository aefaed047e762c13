"""The log of a job's results, from a cursor on, cut into parts.

A cursor is the position of the last result before it, such as `120`. Among the results that a job never got, since it
ended early, it begins with a `c`, as the cursors of `ReadResults` do.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from zoofleet._values.attachments import attachments_of
from zoofleet.scheduler.queue.job_reader import IN_OUTPUT, reach_end
from zoofleet.scheduler.queue.output_state import PartRule
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.v1 import jobs_pb2, vision_pb2

_MISSING_PREFIX: Final = "c"


@dataclass(frozen=True, slots=True)
class Slice:
    """Results that follow each other in the log.

    Attributes:
        results: the serialized results.
        cursor: where the next slice begins.
        complete: whether no further result will ever belong to them: they are a full part, or all that was left of a
            job that has finished.
        last: whether the log ends with them.
        missing: how many of them, at their end, stand for results that the job never got.
    """

    results: tuple[bytes, ...]
    cursor: str
    complete: bool
    last: bool = False
    missing: int = 0

    @property
    def stored(self) -> tuple[bytes, ...]:
        """The results that the job did get."""
        return self.results[: len(self.results) - self.missing]

    @property
    def is_stored(self) -> bool:
        """Whether it ends in the log, and not among the results that a job never got."""
        return not self.cursor.startswith(_MISSING_PREFIX)


async def read_slice(queue: Queue, job: JobRecord, cursor: str, rule: PartRule) -> Slice:
    """Read the next part of a job's results, or what there is of it.

    Args:
        queue: the queue.
        job: the job as it stood before this call, so that one that had finished is read to its end.
        cursor: where to begin.
        rule: where the part ends.

    Raises:
        JobNotFoundError: the job was deleted meanwhile.
    """
    results: list[bytes] = []
    size = missing = 0
    async with aclosing(_follow(queue, job, cursor)) as entries:
        async for stored, cursor in entries:
            result, file_bytes = await _with_files(queue, job, stored) if job.has_attachments else (stored, 0)
            results.append(result)
            size += len(stored) + file_bytes
            missing += cursor.startswith(_MISSING_PREFIX)
            if len(results) >= rule.results or size >= rule.bytes:
                return Slice(tuple(results), cursor, complete=True, missing=missing)
    return Slice(tuple(results), cursor, complete=job.finished, last=job.finished, missing=missing)


async def _with_files(queue: Queue, job: JobRecord, stored: bytes) -> tuple[bytes, int]:
    """Return a result and the size of its attachments. Only a segment keeps those, to be read frame by frame."""
    result = vision_pb2.Result.FromString(stored)
    size = sum(each.size_bytes for each in attachments_of(result))
    return await queue.attachments.inlined(job, result) if result.HasField("attachment") else stored, size


async def _follow(queue: Queue, job: JobRecord, cursor: str) -> AsyncGenerator[tuple[bytes, str]]:
    """Yield the present results after a cursor, each with the cursor after it."""
    if not cursor.startswith(_MISSING_PREFIX):
        position, at_end = int(cursor), False
        while not at_end:
            _, page = await queue.read_log(job.job_id, position)
            for result in page:
                position = result.position
                if not result.data.startswith(IN_OUTPUT):  # otherwise a worker has encoded those results
                    yield result.data, str(position)
            at_end = reach_end(page)
        if job.state not in (jobs_pb2.Job.STATE_CANCELLED, jobs_pb2.Job.STATE_FAILED):
            return
        cursor = f"{_MISSING_PREFIX}0"
    after: int | None = int(cursor.removeprefix(_MISSING_PREFIX))
    while after is not None and after < job.places:
        page, after = await queue.read_missing(job, after)
        for result in page:
            yield result.data, f"{_MISSING_PREFIX}{result.position}"
