"""Reads a job's result log from a cursor on, and splits it into parts.

A cursor is the position of the last result read, such as `120`. If a job ended early, placeholder errors for its
missing results follow the log. Their cursors start with `c`, like those of `ReadResults`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from zoofleet._outputs.attachments import attachments_of
from zoofleet.scheduler.queue.job_reader import IN_OUTPUT, is_last_page
from zoofleet.scheduler.queue.output_state import PartRule
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.v1 import jobs_pb2, vision_pb2

_MISSING_PREFIX: Final = "c"


@dataclass(frozen=True, slots=True)
class Slice:
    """Consecutive results from a job's result log.

    Attributes:
        results: the serialized results.
        cursor: where the next slice begins.
        complete: whether the slice can no longer grow: it is a full part, or the rest of a finished job's results.
        last: whether the log ends with this slice.
        missing: the number of trailing results that are placeholders for results that the job never produced.
    """

    results: tuple[bytes, ...]
    cursor: str
    complete: bool
    last: bool = False
    missing: int = 0

    @property
    def stored(self) -> tuple[bytes, ...]:
        """The results without the placeholders for missing ones."""
        return self.results[: len(self.results) - self.missing]

    @property
    def is_stored(self) -> bool:
        """Whether the slice ends with a stored result, rather than with a placeholder for a missing one."""
        return not self.cursor.startswith(_MISSING_PREFIX)


async def read_slice(
    queue: Queue, job: JobRecord, cursor: str, rule: PartRule, last_position: int | None = None
) -> Slice:
    """Read the next part of a job's results, or as much of it as is available.

    Args:
        queue: the queue.
        job: a record loaded before this call. If it says that the job has finished, no result can be missed.
        cursor: where to begin.
        rule: the limits at which a part ends.
        last_position: if given, the log is read as it was when this was the last result of the running job.

    Raises:
        JobNotFoundError: the job was deleted meanwhile.
    """
    results: list[bytes] = []
    size = missing = 0
    async with aclosing(_follow(queue, job, cursor)) as entries:
        async for stored, after in entries:
            if last_position is not None and (after.startswith(_MISSING_PREFIX) or int(after) > last_position):
                break
            cursor = after
            result, file_bytes = await _with_files(queue, job, stored) if job.has_attachments else (stored, 0)
            results.append(result)
            size += len(stored) + file_bytes
            missing += cursor.startswith(_MISSING_PREFIX)
            if len(results) >= rule.results or size >= rule.bytes:
                return Slice(tuple(results), cursor, complete=True, missing=missing)
    is_last = job.finished and last_position is None
    return Slice(tuple(results), cursor, complete=is_last, last=is_last, missing=missing)


async def _with_files(queue: Queue, job: JobRecord, stored: bytes) -> tuple[bytes, int]:
    """Return a result with its attachment inlined, and the total bytes of its attachments.

    A video segment keeps the references to its attachments, which are loaded frame by frame.
    """
    result = vision_pb2.Result.FromString(stored)
    size = sum(each.size_bytes for each in attachments_of(result))
    return await queue.attachments.inlined(job, result) if result.HasField("attachment") else stored, size


async def _follow(queue: Queue, job: JobRecord, cursor: str) -> AsyncGenerator[tuple[bytes, str]]:
    """Yield the results available after a cursor, each with the cursor that follows it."""
    if not cursor.startswith(_MISSING_PREFIX):
        position, at_end = int(cursor), False
        while not at_end:
            _, page = await queue.read_log(job.job_id, position)
            for result in page:
                position = result.position
                if not result.data.startswith(IN_OUTPUT):  # IN_OUTPUT refers to a part that a worker has encoded
                    yield result.data, str(position)
            at_end = is_last_page(page)
        if job.state not in (jobs_pb2.Job.STATE_CANCELLED, jobs_pb2.Job.STATE_FAILED):
            return
        cursor = f"{_MISSING_PREFIX}0"
    after: int | None = int(cursor.removeprefix(_MISSING_PREFIX))
    while after is not None and after < job.places:
        page, after = await queue.read_missing(job, after)
        for result in page:
            yield result.data, f"{_MISSING_PREFIX}{result.position}"
