"""Jobs and their results as Redis and the blob store hold them, for whoever reads them."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from typing import Final

from zoofleet._inputs.ranges import unpack_results
from zoofleet._inputs.staged import status_result
from zoofleet._wire.names import job_name
from zoofleet._wire.status import error_result, from_status
from zoofleet.errors import CancelledError, DataLossError, FailedPreconditionError, JobNotFoundError, NotFoundError
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.records import JobRecord, StoredResult
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store

IN_OUTPUT: Final = b"\0"
IN_BLOBS: Final = b"\0b"
INLINE: Final = b"\0i"
"""How the log refers to the results of a part that a worker has encoded: they are not kept, or a segment's name or
`RangeStep.results` follows. No serialized result begins with a 0."""

_WITHIN: Final = 1 << 48
_STEP_PLACES: Final = 1 << 15
"""A reader that has had N but not all results of the reference at P is at `_WITHIN + P * _STEP_PLACES + N`."""

_READ_RESULTS: Final = 500
"""Most results that are read in one step."""

_READ_BYTES: Final = 4 * 1024 * 1024
"""Bytes after which a step of reading takes no further result."""

_HANDED_OVER: Final = 1.0
"""Seconds for which whoever reads a short job gets its results without asking Redis, once they are committed here."""

_HANDED_OVER_BYTES: Final = 16 * 1024
"""Most bytes of the results of such a job."""

_PAGE: Final = 4096
"""Results looked at in one step when those that a job lacks are listed; a multiple of 8."""


class JobReader:
    """Reads jobs and their results.

    Every method raises UnavailableError where Redis does not answer.

    Args:
        store: the connection to Redis.
        blobs: the blob store, which has older results.
    """

    def __init__(self, store: Store, blobs: Blobs) -> None:
        self._store = store
        self._blobs = blobs
        self._ended: dict[str, tuple[Sequence[bytes], Sequence[bytes]]] = {}
        """Jobs that have just ended with a single commit, each with its fields and results."""

    async def get(self, job_id: str) -> JobRecord:
        """Return a job.

        Raises:
            JobNotFoundError: there is no such job, or it has expired.
        """
        fields = await self._store.call("HGETALL", keys.job(job_id))
        if not fields:
            raise job_not_found(job_id)
        return JobRecord.parse(job_id, fields)

    async def list_jobs(self, tenant: str, before: int | None, count: int) -> tuple[list[JobRecord], int | None]:
        """Return a page of jobs, the newest first.

        Args:
            tenant: the tenant whose jobs are listed; those of all tenants where empty.
            before: the end of the previous page, None for the first page.
            count: the most jobs in the page, 1 or more.

        Returns:
            The jobs, and the end of the page, which is None for the last one.
        """
        index = keys.tenant_jobs(tenant) if tenant else keys.JOBS
        newest = "+inf" if before is None else f"({before}"
        flat = await self._store.call("ZREVRANGEBYSCORE", index, newest, "-inf", "WITHSCORES", "LIMIT", 0, count + 1)
        rows = [(name.decode(), int(score)) for name, score in zip(flat[::2], flat[1::2], strict=True)]
        entries = rows[:count]
        hashes = await self._store.call_many([("HGETALL", keys.job(job_id)) for job_id, _ in entries])
        # A job that has expired stays in the index until the next sweep.
        jobs = [JobRecord.parse(job_id, fields) for (job_id, _), fields in zip(entries, hashes, strict=True) if fields]
        return jobs, entries[-1][1] if len(rows) > count else None

    async def read_results(self, job_id: str, after: int) -> tuple[JobRecord, list[StoredResult]]:
        """Return a job and some of its results after the position `after`, 0 for the first ones; none at the end.

        The results are all that there were in the job's state, or `reach_end` says that there may be more.

        Raises:
            JobNotFoundError: there is no such job, or it has expired.
            FailedPreconditionError: the next result is only in the job's output.
        """
        entry, had = divmod(after - _WITHIN, _STEP_PLACES) if after >= _WITHIN else (after + 1, 0)
        results: list[StoredResult] = []
        while True:
            job, entries = await self.read_log(job_id, entry - 1)
            if job.ranges is None:
                return job, entries
            for stored in entries:
                results += (await self._resolved(job, stored))[had:]
                entry, had = stored.position + 1, 0
                if not reach_end(results):
                    return job, results
            if reach_end(entries):
                return job, results

    async def _resolved(self, job: JobRecord, stored: StoredResult) -> list[StoredResult]:
        """Return the results that an entry of the log stands for."""
        kind, data = stored.data[:2], stored.data[2:]
        if kind == IN_OUTPUT:
            raise _only_in_output(job, "some")
        if kind not in (IN_BLOBS, INLINE):
            return [stored]
        packed = data if kind == INLINE else (await self._get_segment(job, data.decode()))[0].data
        *others, last = unpack_results(packed)
        first = _WITHIN + stored.position * _STEP_PLACES + 1
        return [*map(StoredResult, itertools.count(first), others), StoredResult(stored.position, last)]

    async def read_log(self, job_id: str, after: int) -> tuple[JobRecord, list[StoredResult]]:
        """Do as `read_results`, but return one reference for the results of each part that a worker has encoded."""
        if not after and (ended := self._ended.pop(job_id, None)) is not None:
            fields, data = ended
            return JobRecord.parse(job_id, to_hash(fields)), list(map(StoredResult, range(1, len(data) + 1), data))
        results: list[StoredResult] = []
        while True:
            job, held = await self._read(job_id, after, _READ_RESULTS, _READ_BYTES)
            if not isinstance(held, bytes):
                return job, results + held
            if job.output is not None and after < job.output.dropped:
                raise _only_in_output(job, "some" if job.ranges else f"the first {job.output.dropped}")
            results += [result for result in await self._get_segment(job, held.decode()) if result.position > after]
            if not reach_end(results):
                return job, results
            after = results[-1].position

    def take_ended(self, job_id: str) -> Sequence[bytes] | None:
        """Return all results of a job that has just ended with a single commit of this scheduler; None of others."""
        ended = self._ended.pop(job_id, None)
        return None if ended is None else ended[1]

    def _hand_over(self, job_id: str, fields: Sequence[bytes], results: Sequence[bytes]) -> None:
        """Keep all results of a job for a moment: most often the client that has sent it is about to read them."""
        if sum(map(len, results)) <= _HANDED_OVER_BYTES:
            self._ended[job_id] = fields, results
            asyncio.get_running_loop().call_later(_HANDED_OVER, self._ended.pop, job_id, None)
            self._store.deliver(f"job {job_id}")  # what Redis sends of it comes later

    async def read_held(self, job: JobRecord, after: int, most: int, most_bytes: int) -> list[StoredResult]:
        """Return results after a position, up to `most` or until they have `most_bytes`, where Redis holds them."""
        _, held = await self._read(job.job_id, after, most, most_bytes)
        return [] if isinstance(held, bytes) else held

    async def _read(
        self, job_id: str, after: int, most: int, most_bytes: int
    ) -> tuple[JobRecord, list[StoredResult] | bytes]:
        """Return a job and results that Redis holds, or the name of the segment that has the next one."""
        fields, rows = await self._store.run("read", job_id, after, most, most_bytes)
        if not fields:
            raise job_not_found(job_id)
        job = JobRecord.parse(job_id, to_hash(fields))
        if isinstance(rows, bytes):
            return job, rows
        return job, [StoredResult(row[0], row[1] if len(row) == 2 else _status_result(job, *row[1:])) for row in rows]

    async def _get_segment(self, job: JobRecord, name: str) -> list[StoredResult]:
        try:
            return await self._blobs.get_segment(job.job_id, name)
        except NotFoundError:
            await self.get(job.job_id)  # it may have been deleted meanwhile
            raise DataLossError(f"the blob store has lost results of {job_name(job.job_id)}") from None

    async def read_missing(self, job: JobRecord, after: int) -> tuple[list[StoredResult], int | None]:
        """Return some of the results that a job that ended early never got, each as an error.

        Args:
            job: a job that was cancelled or has failed.
            after: the end of the previous page, 0 for the first page.

        Returns:
            The results, whose positions start with 1, and the end of the page, which is None for the last one.
        """
        tasks = [task.model for task in job.spec.tasks]
        base = job.base or 0
        first = max(after, base * len(tasks))  # bits, not positions: one less
        last = min((first // _PAGE + 1) * _PAGE, job.places)
        names = keys.ids(job.job_id) if job.base is None else keys.window(job.job_id)
        bits, ids = await self._store.call_many(
            [
                ("GETRANGE", keys.done(job.job_id), first // 8, (last - 1) // 8),
                ("LRANGE", names, first // len(tasks) - base, (last - 1) // len(tasks) - base),
            ]
        )
        if len(ids) <= (last - 1) // len(tasks) - first // len(tasks):
            raise job_not_found(job.job_id)  # deleted since
        error = CancelledError("the job was cancelled before this ran") if job.error is None else from_status(job.error)
        missing = []
        for bit in range(first, last):
            byte = bit // 8 - first // 8
            if byte < len(bits) and bits[byte] >> (7 - bit % 8) & 1:
                continue
            index, task = divmod(bit, len(tasks))
            name = ids[index - first // len(tasks)].decode()
            if job.ranges is not None and not name:  # a range, whose items count as unread
                continue
            result = error_result(name, tasks[task], error)
            result.model_name = job.spec.tasks[task].model_name
            missing.append(StoredResult(bit + 1, result.SerializeToString()))
        return missing, None if last == job.places else last


def reach_end(results: Sequence[StoredResult]) -> bool:
    """Return whether there were no further ones when `JobReader.read_results` returned these."""
    # What is returned for an error is larger than what is stored, so that this errs to the safe side.
    return len(results) < _READ_RESULTS and sum(len(result.data) for result in results) < _READ_BYTES


def to_hash(fields: Sequence[bytes]) -> dict[bytes, bytes]:
    """Make a dictionary of a hash that a script returns as names and values in turn."""
    return dict(zip(fields[::2], fields[1::2], strict=True))


def _only_in_output(job: JobRecord, which: str) -> FailedPreconditionError:
    return FailedPreconditionError(
        f"{which} results of {job_name(job.job_id)} are only in its output, {job.spec.output.uri}: embeddings that "
        "fill more than one part, and results that exceed a quota, are not kept once written"
    )


def job_not_found(job_id: str) -> JobNotFoundError:
    """Return the error for a job that is not there, or not for the caller."""
    return JobNotFoundError(f"no job is named '{job_name(job_id)}', or it has expired", job_name(job_id))


def _status_result(job: JobRecord, status: bytes, task: int, item_id: bytes) -> bytes:
    return status_result(job.spec.tasks[task], item_id.decode(), status).SerializeToString()
