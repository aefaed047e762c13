"""Writes the results of jobs to their outputs, a part at a time, as a part of the server."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from zoofleet._inputs.reading.budget import Account
from zoofleet._media.discovery import FileKind
from zoofleet._outputs.base import Layout
from zoofleet._outputs.delta.log import require_deltalake
from zoofleet._outputs.image_ids import ENTRY_KEY, ImageIds
from zoofleet._outputs.updates.done_items import done_count
from zoofleet._serving.faults import fault
from zoofleet._storage.storage import Storage
from zoofleet._tracking.frames_in_order import FramesInOrder
from zoofleet._wire.names import job_name
from zoofleet.errors import (
    AlreadyExistsError,
    DataLossError,
    FailedPreconditionError,
    InvalidArgumentError,
    JobNotFoundError,
    NotFoundError,
    UnavailableError,
    ZoofleetError,
)
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.outputs.amend import amend_folder
from zoofleet.scheduler.outputs.checks import DELTA
from zoofleet.scheduler.outputs.folder import MANIFEST, SET_ASIDE, Folder
from zoofleet.scheduler.outputs.log import Slice, read_slice
from zoofleet.scheduler.outputs.names import Inventory, inventory_name
from zoofleet.scheduler.outputs.parts import encode_manifest, encode_part
from zoofleet.scheduler.outputs.publishing import BATCH_PARTS, publish_files, publish_parts, stage_results
from zoofleet.scheduler.outputs.salvage import can_salvage, salvage, set_aside_parts
from zoofleet.scheduler.outputs.videos import FollowedJobs
from zoofleet.scheduler.queue.output_state import Claim, Ending, OutputRecord, Progress
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.scheduler.queue.staging import Staging
from zoofleet.scheduler.reading.turns import budget_of, read_within_budget
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2, vision_pb2

if TYPE_CHECKING:
    from zoofleet.scheduler.outputs.delta.sink import TableSink


class NamedItems(Protocol):
    """Reads a job's manifest again, as `manifests.inventory.named_items` does."""

    def __call__(
        self,
        job: JobRecord,
        config: SchedulerConfig,
        *,
        skips_errors: bool = False,
        on_file: Callable[[str, str], None] | None = None,
    ) -> AsyncGenerator[tuple[str, vision_pb2.Source]]:
        """Yield the id and source of every item."""


_log: Final = logging.getLogger(__name__)
_T = TypeVar("_T")

_PERMANENT: Final = (AlreadyExistsError, DataLossError, FailedPreconditionError, InvalidArgumentError)
"""Errors that end an output at once. Others, such as a full disk or expired credentials, are retried."""

_ADOPTED: Final = "the output was already complete, as after a restore of Redis, so the job ended without changing it"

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
        named_items: reads a job's manifest, for `Output.prune` and for new pass-through values.
    """

    def __init__(
        self, queue: Queue, store: Store, config: SchedulerConfig, named_items: NamedItems | None = None
    ) -> None:
        self._config = config
        self._named_items = named_items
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
            if await self._adopt(claim, job, output):
                return
            if output.published < output.parts:
                await self._publish(claim, job, output)
            else:
                await self._write(claim, job, output)
        except _SinkError as failure:
            is_permanent = isinstance(failure.error, _PERMANENT)
            if is_permanent and job.spec.output.format == DELTA and not job.finished:
                await self._queue.fail(job.job_id, failure.error)  # its results would have nowhere to go
            await self._fail(claim, failure.error, is_permanent=is_permanent)

    async def _adopt(self, claim: Claim, job: JobRecord, output: OutputRecord) -> bool:
        """End an output, and its job, if the storage says that it is complete. Redis may have been restored."""
        is_table = job.spec.output.format == DELTA
        ending = await self._in_thread(job, lambda: self._table(job).completed() if is_table else self._completed(job))
        if ending is None:
            return False
        if not job.finished:
            await self._queue.cancel(job.job_id)
        await self._clean(job)
        is_behind = job.state != jobs_pb2.Job.STATE_SUCCEEDED or output.written < job.results
        await self._progress.end(claim, replace(ending, notes=[_ADOPTED] if is_behind else []))
        self._videos.forget(job)
        return True

    def _completed(self, job: JobRecord) -> Ending | None:
        manifest = self._folder(job).manifest()
        if manifest is None or manifest.get("job") != job_name(job.job_id):
            return None
        return Ending(totals=(int(manifest["part_count"]), int(manifest["result_count"])))

    async def _write(self, claim: Claim, job: JobRecord, output: OutputRecord) -> None:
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
        elif part.results or (frames is not None and frames.is_waiting) or _lacks_part(job, output):
            await self._add_part(claim, job, output, part, frames)
        else:
            await self._finish(claim, job)

    async def _add_part(
        self, claim: Claim, job: JobRecord, output: OutputRecord, part: Slice, frames: FramesInOrder | None
    ) -> None:
        entry: Mapping[str, Any] = {}
        if job.ranges is not None:
            stage = f"{job.job_id}-{claim.token.decode()}-0"
            entry = await self._in_thread(job, lambda: stage_results(self._staging(job), job, stage, part))
        elif job.spec.output.format == DELTA:
            earlier = (await self._progress.parts(job.job_id))[: output.parts]
            entry = await self._in_thread(
                job, lambda: self._table(job).write_part(earlier, output.written, part, frames)
            )
        elif job.spec.output.amends:
            await self._in_thread(job, lambda: amend_folder(self._folder(job), job, output.parts, part, frames))
        else:
            is_coco = job.spec.output.format == jobs_pb2.Output.FORMAT_COCO
            image_ids = ImageIds((await self._progress.parts(job.job_id))[: output.parts] if is_coco else ())
            entry = await self._in_thread(job, lambda: self._write_part(job, output, part, frames, image_ids))
        # A job that fits into one part stays readable.
        is_first = job.committed <= output.rule.results if job.ranges else not output.parts
        drops = output.drops and part.is_stored and not (is_first and part.last)
        dropped = sum(map(len, part.results)) if drops else 0
        is_done = await self._progress.finish_part(claim, part.cursor, len(part.results), entry, dropped)
        if frames is not None and is_done:
            self._videos.keep(job, output.parts + 1, frames)

    async def _publish(self, claim: Claim, job: JobRecord, output: OutputRecord) -> None:
        """Give the next staged parts of a job of ranges their names."""
        first, is_table = output.published, job.spec.output.format == DELTA
        entries = await self._progress.parts(job.job_id, 0 if is_table else first, first + BATCH_PARTS)
        if is_table:
            work = partial(publish_files, self._staging(job), self._table(job), job, entries[:first], entries[first:])
        else:
            work = partial(publish_parts, self._staging(job), self._folder(job), job, first, entries)
        results = sum(entry["result_count"] for entry in entries[first if is_table else 0 :])
        await self._progress.publish(claim, results, await self._in_thread(job, work))

    async def _clean(self, job: JobRecord) -> None:
        """Delete the staged parts that were never committed. No reader sees them, so a failure is only logged."""
        try:
            if job.ranges is not None:
                await self._in_thread(job, self._staging(job).clean)
        except _SinkError as failure:
            _log.warning("cannot delete the uncommitted parts of %s: %s", job_name(job.job_id), failure)

    async def _finish(self, claim: Claim, job: JobRecord) -> None:
        entries = await self._progress.parts(job.job_id)
        ending = Ending()
        await self._clean(job)
        if job.spec.output.format == DELTA:
            await self._refill(job)
            inventory, warning = await self._inventory(job)
            ending = await self._in_thread(job, lambda: self._table(job).finish(entries, inventory, self._inputs(job)))
            ending = replace(ending, prune_warning=warning or ending.prune_warning)
        elif not job.spec.output.amends:
            ending = await self._in_thread(job, lambda: self._write_manifest(job, entries))
        await self._progress.end(claim, ending)
        if job.spec.output.prune and not job.spec.manifest_uri:
            with suppress(_SinkError):
                await self._in_thread(job, lambda: self._folder(job).delete(inventory_name(job.job_id)))
        self._videos.forget(job)
        _log.info("%s: %d parts written to its output", job_name(job.job_id), len(entries))

    async def _refill(self, job: JobRecord) -> None:
        """Write the pass-through values of the items that a job skipped although they had new ones."""
        is_needed = job.skipped_counts.get(FileKind.DONE_NEW_COLUMNS)
        if not is_needed or job.state != jobs_pb2.Job.STATE_SUCCEEDED or self._named_items is None:
            return
        from zoofleet.scheduler.outputs.delta.columns import Refill

        sink, layout, numbers = self._table(job), Layout.of_job(job.spec), count()
        values = Refill(layout)
        try:
            async with aclosing(self._named_items(job, self._config, skips_errors=True)) as items:
                async for item_id, source in items:
                    if not values.add(item_id, source):
                        await self._in_thread(job, partial(sink.refill, next(numbers), values))
                        values = Refill(layout)
        except NotFoundError as error:  # the manifest is gone
            raise _SinkError(DataLossError(f"the pass-through values cannot be read: {error}")) from error
        except ZoofleetError as error:
            raise _SinkError(error) from error
        await self._in_thread(job, partial(sink.refill, next(numbers), values))

    async def _inventory(self, job: JobRecord) -> tuple[Inventory | None, str]:
        """Return all items that a job names if it is to prune; otherwise None, and why that is unexpected."""
        if not job.spec.output.prune or job.state != jobs_pb2.Job.STATE_SUCCEEDED or self._named_items is None:
            return None, ""
        if job.errors and job.errors == job.committed and not done_count(job.skipped_counts):
            return None, "every item has failed, so the input may be wrong"
        try:
            if not job.spec.manifest_uri:
                read = partial(self._folder(job).read, inventory_name(job.job_id))
                return Inventory(await read_within_budget(self._config, job.spec.tenant, read)), ""
            inventory = Inventory()
            async with aclosing(self._named_items(job, self._config, on_file=inventory.add_file)) as items:
                async for item_id, source in items:
                    inventory.add(item_id, source)
        except UnavailableError as error:
            raise _SinkError(error) from error
        except ZoofleetError as error:
            if not job.spec.manifest_uri:
                return None, "the scheduler did not receive the source of every item"
            return None, f"the list of items is incomplete: {error}"
        # The items of a video job are segments, which the manifest does not count.
        items_run = 0 if job.spec.tasks[0].HasField("video") else job.item_count
        expected = max(items_run + done_count(job.skipped_counts), 1)
        if inventory.count < expected:
            return None, f"the manifest shrank from {expected} to {inventory.count} items while the job ran"
        return inventory, ""

    async def _fail(self, claim: Claim, error: ZoofleetError, *, is_permanent: bool = False) -> None:
        """Leave an output for later, or give it up where it has failed for too long."""
        given_up = await self._progress.fail(claim, error, is_permanent=is_permanent)
        what = "stopped retrying its output" if given_up else "cannot write its output yet"
        _log.warning("%s %s: %s", job_name(claim.job_id), what, error)

    def _folder(self, job: JobRecord) -> Folder:
        return Folder(self._storage.of(job.spec.tenant), job.spec.output.uri)

    def _staging(self, job: JobRecord) -> Staging:
        return Staging(self._storage.of(job.spec.tenant), job)

    def _inputs(self, job: JobRecord) -> Storage:
        return Storage(self._config.uri_prefixes).of(job.spec.tenant)

    def _table(self, job: JobRecord) -> TableSink:
        require_deltalake(" on the scheduler")
        from zoofleet.scheduler.outputs.delta.sink import TableSink

        return TableSink(self._folder(job), job, self._queue.counts)

    def _write_part(
        self, job: JobRecord, output: OutputRecord, part: Slice, frames: FramesInOrder | None, image_ids: ImageIds
    ) -> Mapping[str, Any]:
        folder = self._folder(job)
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
        folder.set_aside(job.spec.output.format, output.parts, made.entry["sha256"])
        for file in reversed(made.files):  # the part itself comes last, so that it is never there without the others
            folder.write(file.name, file.data)
        return made.entry | image_ids.entry

    def _write_manifest(self, job: JobRecord, entries: Sequence[Mapping[str, Any]]) -> Ending:
        folder = self._folder(job)
        folder.take(job.job_id)
        folder.drop_parts(job.spec.output.format, len(entries))
        public = [{key: value for key, value in entry.items() if key != ENTRY_KEY} for entry in entries]
        earlier = set_aside_parts(folder)
        if salvaged := earlier if can_salvage(job.spec) else []:
            public = salvage(folder, job, salvaged, public)
        folder.write(MANIFEST, encode_manifest(job.to_proto(), public))
        for name in salvaged:
            folder.delete(name)
        if earlier and not salvaged and job.errors:
            return Ending(notes=[f"the parts that were written before Redis lost results are named {SET_ASIDE}*"])
        return Ending(totals=(len(public), sum(entry["result_count"] for entry in public)) if salvaged else ())

    async def _in_thread(self, job: JobRecord, work: Callable[[], _T]) -> _T:
        """Do work that blocks. What it reads back from the output counts against the readers' budget.

        Raises:
            _SinkError: it failed.
        """
        account = Account(budget_of(self._config), job.spec.tenant)
        try:
            return await asyncio.to_thread(account.run, work)
        except ZoofleetError as error:
            if isinstance(error, _PERMANENT) and job.spec.output.format == DELTA:
                error.args = (f"cannot write the table: {error}",)
            raise _SinkError(error) from error
        except Exception as error:
            raise _SinkError(fault("writing an output")) from error
        finally:
            account.close()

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


def _lacks_part(job: JobRecord, output: OutputRecord) -> bool:
    """Return whether a folder needs an empty part, so that readers of `part-*` find a file and its columns."""
    return not output.parts and job.spec.output.format != DELTA and not job.spec.output.amends


class _SinkError(Exception):
    """The folder could not be written, as opposed to Redis failing."""

    def __init__(self, error: ZoofleetError) -> None:
        super().__init__(str(error))
        self.error = error
