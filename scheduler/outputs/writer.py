"""Writes the results of jobs to their outputs, a part at a time, as a part of the server."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Final, TypeVar

from zoofleet._formats.base import Layout
from zoofleet._formats.image_ids import ENTRY_KEY, ImageIds
from zoofleet._serving.faults import fault
from zoofleet._serving.storage.storage import Storage
from zoofleet._tracking.frames_in_order import FramesInOrder
from zoofleet._wire.names import job_name
from zoofleet.errors import JobNotFoundError, ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.outputs.folder import MANIFEST, Folder
from zoofleet.scheduler.outputs.log import Slice, read_slice
from zoofleet.scheduler.outputs.parts import encode_manifest, encode_part
from zoofleet.scheduler.outputs.videos import FollowedJobs
from zoofleet.scheduler.queue.output_state import Claim, OutputRecord, Progress
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2

_log: Final = logging.getLogger(__name__)
_T = TypeVar("_T")

_LOCK: Final = 6.0
"""Most seconds until another replica goes on with the output of one that was killed."""

PARALLEL: Final = 2
"""Parts that a replica writes at once, each of which takes several times its bytes of memory."""


class OutputWriter:
    """Writes whatever outputs have enough results for a part, together with the writers of other replicas.

    Args:
        queue: the queue that results are read from.
        store: the connection to Redis.
        config: the scheduler's limits and times.
    """

    def __init__(self, queue: Queue, store: Store, config: SchedulerConfig) -> None:
        self._queue = queue
        self._storage = Storage(config.output_prefixes)
        self._videos = FollowedJobs(queue)
        self._lock = min(_LOCK, config.lease)
        self._progress = Progress(store, self._lock, config.output_timeout)
        self._pause = config.sweep_interval

    async def run(self) -> None:
        """Write one part after the other until cancelled. Call it `PARALLEL` times."""
        while True:
            try:
                while (claim := await self._progress.claim()) is not None:
                    async with self._renewing(claim):
                        await self._go_on(claim)
            except JobNotFoundError:
                continue  # deleted meanwhile
            except ZoofleetError as error:
                _log.warning("cannot write outputs: %s", error)
            await asyncio.sleep(self._pause)

    async def _go_on(self, claim: Claim) -> None:
        """Write the next part of an output, or its manifest, or find that there is nothing to write yet."""
        job = await self._queue.get(claim.job_id)
        output = job.output
        if output is None or output.end:
            return
        try:
            part = await read_slice(self._queue, job, output.cursor, output.rule)
            frames = await self._videos.frames(job, output) if part.complete else None
        except JobNotFoundError:
            raise
        except ZoofleetError as error:  # the blob store is away, or has lost some of them
            await self._fail(claim, error)
            return
        if not part.complete:
            # Twice as many: what is read in vain is never more than what is written.
            await self._progress.wait_for(claim, min(2 * len(part.results) + 1, output.rule.results))
            return
        try:
            if part.results or (frames is not None and frames.is_waiting):
                is_coco = job.spec.output.format == jobs_pb2.Output.FORMAT_COCO
                earlier = (await self._progress.parts(job.job_id))[: output.parts] if is_coco else ()
                entry = await self._in_thread(lambda: self._write_part(job, output, part, frames, ImageIds(earlier)))
                # A job that fits into one part stays readable.
                drops = output.drops and part.is_stored and bool(output.parts or not part.last)
                dropped = sum(map(len, part.results)) if drops else 0
                is_done = await self._progress.finish_part(claim, part.cursor, len(part.results), entry, dropped)
                if frames is not None and is_done:
                    self._videos.keep(job, output.parts + 1, frames)
            else:
                entries = await self._progress.parts(job.job_id)
                await self._in_thread(lambda: self._write_manifest(job, entries))
                await self._progress.end(claim)
                self._videos.forget(job)
                _log.info("%s: %d parts written to its output", job_name(job.job_id), len(entries))
        except _SinkError as failure:
            await self._fail(claim, failure.error)

    async def _fail(self, claim: Claim, error: ZoofleetError) -> None:
        """Leave an output for later, or give it up where it has failed for too long."""
        given_up = await self._progress.fail(claim, error)
        what = "stopped retrying its output" if given_up else "cannot write its output yet"
        _log.warning("%s %s: %s", job_name(claim.job_id), what, error)

    def _write_part(
        self, job: JobRecord, output: OutputRecord, part: Slice, frames: FramesInOrder | None, image_ids: ImageIds
    ) -> Mapping[str, Any]:
        folder = Folder(self._storage.of(job.spec.tenant), job.spec.output.uri)
        if not output.parts:
            folder.take(job.job_id)
        made = encode_part(
            job.spec.output.format,
            output.parts,
            output.written,
            part.results,
            lambda file: folder.write(file.name, file.data),
            frames,
            last=part.last,
            layout=replace(Layout.of_job(job.spec), image_ids=image_ids),
        )
        for file in reversed(made.files):  # the part itself comes last, so that it is never there without the others
            folder.write(file.name, file.data)
        return made.entry | image_ids.entry

    def _write_manifest(self, job: JobRecord, entries: Sequence[Mapping[str, Any]]) -> None:
        folder = Folder(self._storage.of(job.spec.tenant), job.spec.output.uri)
        folder.take(job.job_id)
        folder.drop_parts(job.spec.output.format, len(entries))
        public = [{key: value for key, value in entry.items() if key != ENTRY_KEY} for entry in entries]
        folder.write(MANIFEST, encode_manifest(job.to_proto(), public))

    async def _in_thread(self, work: Callable[[], _T]) -> _T:
        """Do work that blocks.

        Raises:
            _SinkError: it failed.
        """
        try:
            return await asyncio.to_thread(work)
        except ZoofleetError as error:
            raise _SinkError(error) from error
        except Exception as error:
            raise _SinkError(fault("writing an output")) from error

    @asynccontextmanager
    async def _renewing(self, claim: Claim) -> AsyncIterator[None]:
        """Renew a claim while the block runs."""

        is_over = False

        async def renew() -> None:
            while not is_over:  # redis-py may swallow a cancellation
                await asyncio.sleep(self._lock / 3)
                try:
                    if not await self._progress.renew(claim):
                        return
                except ZoofleetError:
                    pass  # where it lapses, another replica writes the same

        renewing = asyncio.create_task(renew())
        try:
            yield
        finally:
            is_over = True
            renewing.cancel()


class _SinkError(Exception):
    """The folder could not be written, as opposed to Redis failing."""

    def __init__(self, error: ZoofleetError) -> None:
        super().__init__(str(error))
        self.error = error
