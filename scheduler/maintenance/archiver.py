"""Moves results out of Redis into the blob store, and deletes what nobody needs there any more."""

from __future__ import annotations

import asyncio
import logging
import secrets
from contextlib import suppress
from typing import Final

from zoofleet._serving.server.lifecycle import together
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError, JobNotFoundError, ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store

_log: Final = logging.getLogger(__name__)

_SEGMENT_RESULTS: Final = 2000
_SEGMENT_BYTES: Final = 4 * 1024 * 1024
"""Results, or bytes of results, that are moved together; fewer stay in Redis. The Lua prelude has the same."""

_JOBS: Final = 8
"""Jobs whose results are moved at once."""

_FILES: Final = 64
"""Files or folders that are deleted at once."""

_BACK_MS: Final = 10_000
"""Milliseconds after which a chore comes back that was begun and not ended. Two replicas at one chore do no harm."""

_MARK_MS: Final = 600_000
"""Milliseconds after which results that were read are not moved any more."""

_PAGE: Final = 500
"""Jobs that are looked up in one round trip."""


class Archive:
    """What a replica does for the blob store beside its calls.

    Args:
        queue: the queue that holds the jobs.
        blobs: the blob store.
        store: the connection to Redis.
        config: the scheduler's settings.
    """

    def __init__(self, queue: Queue, blobs: Blobs, store: Store, config: SchedulerConfig) -> None:
        self._queue = queue
        self._blobs = blobs
        self._store = store
        self._config = config
        self._trouble = ""
        self._full: set[str] = set()
        """Tenants that have no room in the store."""

    async def run(self) -> None:
        """Move results until cancelled.

        Raises:
            FailedPreconditionError: the replicas of this Redis have different blob stores.
            InvalidArgumentError: nothing can read the store's URL.
        """
        while True:
            had_trouble = bool(self._trouble)
            try:
                await self._blobs.join()
                if self._blobs.is_open:
                    if had_trouble:
                        await self._blobs.sign()  # a disk that is full can still be read
                    await self._archive()
                if had_trouble:  # a failure that `clean` has noted meanwhile is newer than this round's checks
                    self._note("")
            except FailedPreconditionError:
                raise
            except ZoofleetError as error:
                if isinstance(error, InvalidArgumentError) and not self._blobs.is_open:
                    raise
                self._note(str(error))
            await asyncio.sleep(self._config.sweep_interval)

    async def clean(self) -> None:
        """Delete what nobody needs until cancelled, beside `run`, since a large job has as many files as items."""
        while True:
            try:
                if self._blobs.is_open:
                    await self._empty_trash()
                    await self._sweep()
            except ZoofleetError as error:
                self._note(str(error))
            await asyncio.sleep(self._config.sweep_interval)

    def _note(self, trouble: str) -> None:
        """Log what is wrong when it begins, and when it has ended."""
        if trouble and not self._trouble:
            _log.warning("the blob store is unavailable; results stay in Redis: %s", trouble)
        elif self._trouble and not trouble:
            _log.info("the blob store is available again")
        self._trouble = trouble

    async def _archive(self) -> None:
        """Move the results of all jobs that have a full segment or more."""
        while taken := await self._store.run("take", "due", _JOBS, _BACK_MS, 0):
            chores = list(zip(taken[::2], taken[1::2], strict=True))
            await together(*(self._archive_job(job_id.decode(), score) for job_id, score in chores))

    async def _archive_job(self, job_id: str, score: bytes) -> None:
        with suppress(JobNotFoundError):
            job = await self._queue.get(job_id)
            has_moved: bool | None = job.output is None or not job.output.drops  # the output takes those results
            while has_moved:
                has_moved = await self._archive_segment(job)
            if has_moved is None:
                return
        await self._store.run("done", "due", job_id, score)

    async def _archive_segment(self, job: JobRecord) -> bool | None:
        """Move a job's oldest results.

        Returns:
            Whether there may be more to move; None where to look again later: they wait for room in the store, or
            Redis has lost data or got another folder meanwhile.
        """
        tenant, most = job.spec.tenant, self._config.max_tenant_blob_bytes
        (archived, held), entries, stored = await self._store.call_many(
            [
                ("HMGET", keys.job(job.job_id), "archived", "result_bytes"),
                ("XLEN", f"{keys.job(job.job_id)}:results"),
                ("HGET", keys.BLOB_BYTES, tenant),
            ]
        )
        if entries < _SEGMENT_RESULTS and int(held or 0) < _SEGMENT_BYTES:  # one entry may stand for a range's step
            return False
        results = await self._queue.read_held(job, int(archived or 0), _SEGMENT_RESULTS, _SEGMENT_BYTES)
        size = sum(len(result.data) for result in results)
        if len(results) < _SEGMENT_RESULTS and size < _SEGMENT_BYTES:
            return False
        if int(stored or 0) + size > most:
            if tenant not in self._full:
                _log.warning("results stay in Redis: %s", self._blobs.full(tenant))
                self._full.add(tenant)
            return None
        self._full.discard(tenant)
        # Read first and marked then: a Redis that has gone back to before the results has no mark either.
        mark = secrets.token_hex(8)
        await self._store.run("mark", job.job_id, mark, _MARK_MS)
        folder = self._blobs.name
        name, stored_size = await self._blobs.put_segment(job.job_id, results)
        outcome = await self._store.run(
            "archive",
            job.job_id,
            mark,
            results[0].position,
            results[-1].position,
            name,
            stored_size,
            size,
            most,
            folder,
        )
        return True if outcome == b"OK" else None

    async def _empty_trash(self) -> None:
        """Delete the files of items and jobs that are done.

        They wait for as long as a lease lasts: a Redis that fails over may go back to before, and needs them again.
        """
        grace = round(self._config.lease * 1000)
        while taken := await self._store.run("take", "trash", _FILES, _BACK_MS, grace):
            await together(*(self._blobs.delete(name.decode()) for name in taken[::2]))
            await self._store.run("done", "trash", *taken)

    async def _sweep(self) -> None:
        """Now and then, on one replica, find what a crash or a loss of data has left: the files of unknown jobs."""
        interval = round(self._config.upload_timeout * 1000)
        if not await self._store.call("SET", keys.BLOB_SWEEP, 1, "NX", "PX", interval):
            return
        await self._blobs.tend()
        # The files first: whoever writes one has made its folder or job known before.
        folders = await self._blobs.folders()
        for start in range(0, len(folders), _PAGE):
            page = folders[start : start + _PAGE]
            known = await self._store.call_many([_existence(folder) for folder in page])
            for folder in (folder for folder, is_known in zip(page, known, strict=True) if not is_known):
                _log.info("deleting %s from the blob store, which no job refers to", folder)
                await self._store.call("ZADD", keys.BLOB_TRASH, "NX", 0, folder)  # else it has its time


def _existence(folder: str) -> tuple[str, ...]:
    """Return the command that says whether anything refers to a folder of the blob store."""
    kind, _, job_id = folder.partition("/")
    return ("EXISTS", keys.job(job_id)) if kind == "results" else ("HEXISTS", keys.BLOBS_HELD, folder)
