"""The durable queue: a typed API over the Lua scripts, each of which is one atomic step.

Each item and task gets exactly one result because every script that stores results sets a bit for the item and task,
and stores nothing where the bit was set. Leases only keep work from being done twice.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Final

from google.rpc import status_pb2

from zoofleet._wire.names import job_name
from zoofleet._wire.status import from_status, to_status
from zoofleet.errors import (
    AbortedError,
    AlreadyExistsError,
    DataLossError,
    FailedPreconditionError,
    InvalidArgumentError,
    LeaseLostError,
    PoisonItemError,
    ResourceExhaustedError,
    ZoofleetError,
)
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.job_policy import to_argument, weight_of
from zoofleet.scheduler.queue.job_reader import JobReader, job_not_found, to_hash
from zoofleet.scheduler.queue.output_state import PART_RESULTS, PartRule
from zoofleet.scheduler.queue.recent_results import Newest
from zoofleet.scheduler.queue.records import (
    Cause,
    JobRecord,
    Lease,
    LeasedItem,
    NewJob,
    ReadyResult,
    Reaped,
    StagedItem,
    Taker,
)
from zoofleet.scheduler.queue.retention import make_room
from zoofleet.scheduler.queue.stats import Counts
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store

_log: Final = logging.getLogger(__name__)

_QUOTA_RETRY: Final = 5.0
"""Seconds after which a client that met a full queue should try again."""

_RESERVED_SWEEPS: Final = 5
"""Number of sweeps after its last claim for which a worker stays reserved for items in quarantine."""

_REFUSALS_KEPT: Final = 600.0
"""Seconds without a refusal of a model after which the next refusal counts as the first one again."""

_LONGEST_PAUSE: Final = 30.0
"""Most seconds for which a worker that keeps failing is left alone."""

_DATA_LOST: Final = to_status(DataLossError("the store has lost this item; submit it again")).SerializeToString()

_NOBODY: Final = Taker("", "", window=0, is_full=False, cost=0, take=lambda _: None)
"""In the place of a worker where none may get a job as it is published."""

_FULL: Final = (b"TENANT", b"ALL")
"""What scripts answer where the tenant or the store has its limit of bytes."""


class Queue(JobReader):
    """The jobs in Redis, also to read.

    Every method raises UnavailableError where Redis does not answer, ResourceExhaustedError where it is out of memory,
    and InternalError where it refuses the command.

    Args:
        store: the connection to Redis.
        config: the scheduler's limits and times.
        blobs: the blob store; None for one that only this queue uses, which has nothing before it has joined.
    """

    def __init__(self, store: Store, config: SchedulerConfig, blobs: Blobs | None = None) -> None:
        super().__init__(store, blobs or Blobs(store, config))
        self._config = config
        self.counts = Counts()
        """What was done with the queue here."""
        self.newest = Newest(is_wanted=config.status_address is not None)
        """The newest of the results that were committed here."""
        poison = PoisonItemError(
            f"given up after {config.max_attempts} attempts, each of which ended with a dead worker"
        )
        self._poison = to_status(poison).SerializeToString()
        self.find_taker: Callable[[str, int], Taker | None] = lambda model, items: None
        """Returns a worker that would take so many items of a model at once, or None; the dispatcher sets it."""
        # A worker that lives beats in this time, even if it has to find another scheduler first.
        self._verdict_ms = _milliseconds(config.heartbeat_timeout + 2 * config.heartbeat_interval)

    async def migrate(self) -> None:
        """Bring what an earlier version left in Redis into the present form. Call it before anything else."""
        if jobs := await self._store.run("migrate"):
            _log.warning("brought %d jobs of an earlier version over", jobs)

    async def check_tenant(self, tenant: str) -> None:
        """Raise ResourceExhaustedError where the tenant has as many unfinished jobs, or items in them, as it may."""
        jobs, items = await self._store.call_many(
            [("SCARD", keys.tenant_active(tenant)), ("HGET", keys.QUEUED, tenant)]
        )
        if jobs >= self._config.max_tenant_jobs:
            raise self._too_many_jobs(tenant)
        most = self._config.max_tenant_items
        if int(items or 0) >= most and (items := await self._store.run("recount", tenant)) >= most:
            raise self._too_many_items(tenant, items, 1)

    async def find_request(self, request_id: str) -> str | None:
        """Return the digest of the job that was made with this request id, or None where none was."""
        digest = await self._store.call("HGET", keys.request(request_id), "digest")
        return None if digest is None else digest.decode()

    async def stage(
        self,
        job_id: str,
        first: int,
        task_count: int,
        items: Sequence[StagedItem],
        tenant: str = "default",
        progress: str = "",
    ) -> None:
        """Store the next items of an upload.

        Args:
            job_id: the job that is being uploaded, 32 hex digits.
            first: the index of the first of these items, from 0.
            task_count: the number of the job's tasks.
            items: the items.
            tenant: whose quota they count against.
            progress: how far the upload has come with them, as `Progress` writes it; empty where it will not go on if
                it breaks off.

        Raises:
            InvalidArgumentError: two items have the same id.
            ResourceExhaustedError: the job has too many items, or the tenant or the store too many bytes.
            AbortedError: the upload paused for too long and has expired, or Redis has lost some of it.
        """
        items = await self._blobs.put_items(job_id, first, items, tenant)
        arguments = (job_id, tenant, task_count, *self._staging(first, items, progress))
        outcome, *details = await self._store.run("stage", *arguments)
        if outcome in _FULL and await self._make_room(outcome, tenant, task_count, items):
            outcome, *details = await self._store.run("stage", *arguments)
        if outcome != b"OK":
            raise self._refusal(outcome, details, tenant)

    def _staging(self, first: int, items: Sequence[StagedItem], progress: str) -> list[Any]:
        """Return the arguments by which a script stages items."""
        config = self._config
        return [
            first,
            config.max_job_items,
            config.max_tenant_bytes,
            config.max_stored_bytes,
            _milliseconds(config.upload_timeout),
            progress,
            *(field for item in items for field in (item.item_id, item.data, item.status)),
        ]

    async def _make_room(self, which: bytes, tenant: str, task_count: int, items: Sequence[StagedItem]) -> bool:
        """Return whether there may be room now for items that were refused."""
        size = sum(len(item.item_id) + len(item.data) + task_count * len(item.status) for item in items)
        evicted = await self._store.run("evict_uploads", tenant if which == b"TENANT" else "")
        return bool(evicted) or await make_room(self._store, self._config, tenant, size)

    def _refusal(self, outcome: bytes, details: Sequence[bytes], tenant: str) -> ZoofleetError:
        """Return the error for items that a script did not stage."""
        if outcome == b"DUPLICATE":
            return InvalidArgumentError(f"two items have the item_id {details[0].decode()[:80]!r}")
        if outcome == b"LONG":
            return ResourceExhaustedError(f"more than {self._config.max_job_items} items; split the job")
        if outcome in _FULL:
            return self._too_many_bytes(outcome, tenant)
        return AbortedError(
            f"the upload paused for more than {self._config.upload_timeout:g} s, or the store lost some of it; it was "
            "discarded"
        )

    async def discard(self, job_id: str) -> None:
        """Drop an upload. Nothing happens where there is none."""
        await self._store.run("discard", job_id)

    async def publish(self, job: NewJob, last: Sequence[StagedItem] = (), progress: str = "") -> JobRecord:
        """Make an upload a job, and return it.

        Where the request id was used for the same job before, that job is returned, and the upload is dropped.

        Args:
            job: the job.
            last: those of its items that are not staged yet, the last ones. A short job thus takes a single step.
            progress: how far the upload has come with them, as in `stage`.

        Raises:
            InvalidArgumentError: two items have the same id.
            AlreadyExistsError: the request id was used for a different job, or another job's output is being written to
                the folder.
            ResourceExhaustedError: the tenant has as many unfinished jobs as it may, the job too many items, or the
                tenant or the store too many bytes.
            AbortedError: the upload has expired, or Redis has lost some of it, or a dead letter is there no more.
            JobNotFoundError: the job that was made before has expired.
        """
        spec = job.spec
        if last:
            first = (job.item_count or 0) - len(last)
            last = await self._blobs.put_items(job.job_id, first, last, spec.tenant)
        taker = self._taker_of(job, last) or _NOBODY
        lease = None
        try:
            outcome, *details = await self._publish(job, last, progress, taker)
            if outcome == b"LEASED":
                lease = Lease.of(job, last, int(details[0]), is_ahead=bool(details[2]))
                self.counts.leased(spec.tenant, len(last))
        finally:
            taker.take(lease)
        if outcome == b"LEASED":
            return JobRecord.begun(job, len(last), details[1])
        if outcome == b"CONFLICT":
            raise AlreadyExistsError("the request_id was used for a different job")
        if outcome == b"JOBS":
            raise self._too_many_jobs(spec.tenant)
        if outcome == b"ITEMS":
            raise self._too_many_items(spec.tenant, details[0], job.item_count or 0)
        if outcome == b"FOLDER":
            raise AlreadyExistsError(
                f"{job_name(details[0].decode())} writes its output to {spec.output.uri[:200]!r}; name an empty folder"
            )
        if outcome == b"EXISTS":
            return await self.get(details[0].decode())
        if outcome != b"OK":
            raise self._refusal(outcome, details, spec.tenant)
        return JobRecord.parse(job.job_id, to_hash(details[0]))

    def _taker_of(self, job: NewJob, last: Sequence[StagedItem]) -> Taker | None:
        """Return a worker that may get a job as it is published, which saves the job the steps of waiting in a lane."""
        spec, tasks = job.spec, job.spec.tasks
        is_whole = len(last) == job.item_count == job.data_count
        is_plain = len(tasks) == 1 and weight_of(tasks[0]) == 1 and not spec.HasField("output")
        is_chunk = len(last) == 1 or sum(len(item.data) for item in last) <= self._config.chunk_bytes
        if not (is_whole and is_plain and is_chunk) or spec.HasField("deadline"):
            return None
        if any(item.data.startswith(b"\0") for item in last):  # references to the blob store, to who knows how much
            return None
        # Where replicas must have the job first, it is claimed while they are waited for.
        return None if self._store.asks_replicas else self.find_taker(tasks[0].model, len(last))

    async def _publish(
        self, job: NewJob, last: Sequence[StagedItem], progress: str, taker: Taker
    ) -> tuple[bytes, *tuple[Any, ...]]:
        """Return what `publish.lua` says."""
        spec, config = job.spec, self._config
        rule = PartRule(PART_RESULTS // weight_of(spec.tasks[0]), config.output_part_bytes)
        letters = [keys.letter(letter_id) for letter_id in job.letters]
        arguments = [
            job.job_id,
            spec.tenant,
            spec.priority,
            spec.ttl.ToMilliseconds(),
            job.request_id,
            job.digest,
            config.max_tenant_jobs,
            spec.SerializeToString(),
            "" if job.item_count is None else job.item_count,
            job.data_count,
            f"{to_argument(spec, config)} {job.trace}",
            f"{rule} {spec.output.uri}" if spec.HasField("output") else "",
            taker.worker_id,
            taker.instance,
            f"{taker.window} {_milliseconds(config.lease)} {config.max_tenant_running} {taker.is_full:d} {taker.cost}",
            len(spec.tasks),
            *(field for task in spec.tasks for field in (task.model, task.SerializeToString(deterministic=True))),
        ]
        if last:
            arguments += self._staging((job.item_count or 0) - len(last), last, progress)
        answer = await self._store.run_with_keys("publish", letters, *arguments)
        if answer[0] in _FULL and await self._make_room(answer[0], spec.tenant, len(spec.tasks), last):
            answer = await self._store.run_with_keys("publish", letters, *arguments)
        return tuple(answer)

    async def claim(
        self,
        worker_id: str,
        max_items: int,
        *,
        builders: Collection[str],
        instance: str,
        window: int,
        loaded: Collection[str] = (),
        refused: Collection[str] = (),
        costs: str = "",
        crowded: str = "",
    ) -> Lease | None:
        """Lease the next chunk to a worker, and return the lease, or None where the worker gets none.

        Args:
            worker_id: the worker.
            max_items: the most items that the chunk may have.
            builders: the builders that the worker can load.
            instance: the id of the worker's process, which gets nothing where another one is registered.
            window: the most items that the worker may hold at once, from all replicas together.
            loaded: the models in the worker's memory, whose chunks go first within limits.
            refused: the models whose chunks the worker must not get now.
            costs: what items cost the worker, as `Pace.costs` says it. Where nothing is said, all cost the same.
            crowded: the builders that do not fit into the worker's free memory, as `Pace.crowded` says it.
        """
        config = self._config
        chunk = await self._store.run(
            "claim",
            worker_id,
            instance,
            max_items,
            config.chunk_bytes,
            _milliseconds(config.lease),
            window,
            _milliseconds(_RESERVED_SWEEPS * config.sweep_interval),
            ",".join(builders),
            ",".join(loaded),
            ",".join(refused),
            _DATA_LOST,
            config.max_tenant_running,
            costs,
            round(config.chunk_seconds * 1e6) if costs else 0,
            crowded,
        )
        if chunk is None:
            self.counts.claims["empty"] += 1
            return None
        return await self._lease_of(chunk)

    async def _lease_of(self, chunk: Sequence[Any]) -> Lease | None:
        """Return the lease that `claim.lua` has answered, with its large items. None where one has gone meanwhile."""
        token, job_id, tenant, task_index, start, attempts, task, indices, ids, data, more, trace = chunk
        if large := [index for index, item in zip(indices, data, strict=True) if item is None]:
            read = iter(await self._store.call("HMGET", keys.items(job_id.decode()), *large))
            data = [next(read) if item is None else item for item in data]
        items = tuple(
            LeasedItem(index, name.decode(), item) for index, name, item in zip(indices, ids, data, strict=True)
        )
        lease = Lease(
            int(token),
            job_id.decode(),
            tenant.decode(),
            task_index,
            start,
            attempts,
            task,
            items,
            bool(more),
            trace.decode(),
        )
        if None in data:  # its job has ended, or the next claim finds that it is lost
            await self.release(lease, Cause.INNOCENT)
            return None
        self.counts.leased(lease.tenant, len(items))
        return lease

    async def read_item(self, item: LeasedItem) -> bytes:
        """Return the data of an item that is in the blob store.

        Raises:
            DataLossError: the store has lost it.
            ZoofleetError: the store cannot be read now.
        """
        size, name = item.blob or (0, "")
        return await self._blobs.get_item(name, size)

    async def renew(self, leases: Sequence[tuple[Lease, bool]]) -> frozenset[int]:
        """Renew leases, and return the tokens of those that are gone.

        Args:
            leases: the leases, each with whether its worker may have seen an item of it.
        """
        fields = [field for lease, sent in leases for field in (*lease.fence, int(sent))]
        lost = await self._store.run("renew", _milliseconds(self._config.lease), *fields)
        return frozenset(map(int, lost))

    async def commit(self, lease: Lease, results: Sequence[ReadyResult]) -> None:
        """Commit results of a leased chunk. The lease ends with the chunk's last result.

        A job whose results exceed the bytes of its tenant or of the store ends as FAILED.

        Raises:
            LeaseLostError: the lease is gone; nothing was committed.
        """
        config = self._config
        fields = [field for result in results for field in (result.index, result.error_field, result.data)]
        answer = await self._store.run(
            "commit", *lease.fence, config.max_tenant_bytes, config.max_stored_bytes, *fields
        )
        if answer == b"GONE":
            self.counts.commits["lease_lost"] += 1
            raise LeaseLostError(f"lease {lease.token} is gone")
        self.counts.committed(len(results), sum(result.failed for result in results))
        if blobs := {item.index for item in lease.items if item.blob} & {result.index for result in results}:
            with suppress(ZoofleetError):  # then they go with the job
                await self._store.run("spend", lease.job_id, *blobs)
        if isinstance(answer, list):
            self._hand_over(lease.job_id, answer, [result.data for result in results])
        elif answer != b"OK" and not await make_room(self._store, config, lease.tenant, 0):
            await self.fail(lease.job_id, self._too_many_bytes(answer, lease.tenant))

    async def retry(self, lease: Lease, results: Sequence[ReadyResult]) -> list[ReadyResult]:
        """Let items of a leased chunk run again later whose errors may pass, and return the results that stand.

        Raises:
            LeaseLostError: the lease is gone.
        """
        passing = {result.index: result for result in results if result.retry_after is not None}
        if not passing:
            return list(results)
        # Spread, since what was away for one chunk was away for many.
        pause = self._config.retry_backoff * random.uniform(0.75, 1.25)  # noqa: S311 - no secret
        fields = [field for index, item in passing.items() for field in (index, _milliseconds(item.retry_after or 0))]
        spent = await self._store.run("retry", *lease.fence, _milliseconds(pause), *fields)
        if spent == b"GONE":
            raise LeaseLostError(f"lease {lease.token} is gone")
        return [result for result in results if result.index not in passing or result.index in spent]

    async def fail(self, job_id: str, error: ZoofleetError) -> None:
        """End a job as FAILED that cannot go on. Nothing happens to a job that has finished."""
        if await self._store.run("fail", job_id, to_status(error).SerializeToString()):
            _log.warning("jobs/%s failed: %s", job_id, error)

    async def release(self, lease: Lease, cause: Cause, status: status_pb2.Status | None = None) -> None:
        """Hand back the items of a lease that have no result yet. Nothing happens where the lease is gone.

        Where the attempt counts, each item is leased alone from then on.

        Args:
            lease: the chunk's lease.
            cause: why the chunk comes back.
            status: the error that becomes the result of an item without attempts left; None says that the item's
                workers died.
        """
        final = self._poison if status is None else status.SerializeToString()
        await self._store.run("release", *lease.fence, cause, self._config.max_attempts, final, self._verdict_ms)
        self.counts.releases[cause.lower()] += 1

    async def refuse(
        self, lease: Lease, model: str, worker_id: str, able: Collection[str], error: ZoofleetError
    ) -> int:
        """Note that a worker could not load a model, and end the jobs that have waited for the model in vain.

        Args:
            lease: the lease whose items the worker refused.
            model: the model.
            worker_id: the worker.
            able: the ids of the workers that might run the model.
            error: why the worker could not load it.

        Returns:
            The number of jobs that were ended.
        """
        ended: int = await self._store.run(
            "refuse",
            model,
            worker_id,
            lease.job_id,
            to_status(error).SerializeToString(),
            _milliseconds(self._config.load_timeout),
            _milliseconds(_REFUSALS_KEPT),
            *able,
        )
        return ended

    async def note_fault(self, worker_id: str) -> float:
        """Note a fault of a worker's own, and return for how many seconds all replicas leave the worker alone.

        They do from the third fault in a row on, until a result of the worker is committed.
        """
        config = self._config
        pause: int = await self._store.run(
            "fault",
            worker_id,
            _milliseconds(config.sweep_interval),
            _milliseconds(config.refusal_backoff),
            _milliseconds(_LONGEST_PAUSE),
        )
        return pause / 1000

    async def accept(self, model: str) -> None:
        """Note that a worker could load a model after all."""
        await self._store.call("DEL", keys.refusals(model))

    async def refusal(self, model: str) -> ZoofleetError | None:
        """Return why workers could not load a model lately, or None where one could or none has tried."""
        status = await self._store.call("HGET", keys.refusals(model), "status")
        return None if status is None else from_status(status_pb2.Status.FromString(status))

    async def reap(self) -> Reaped:
        """Take back expired leases, give up items, and drop expired uploads and jobs: at most 100 of each."""
        answer = await self._store.run("reap", self._config.max_attempts, self._poison, self._verdict_ms)
        leases, given_up, uploads, jobs, more = answer
        self.counts.expired_leases += leases
        return Reaped(leases, given_up, uploads, jobs, bool(more))

    async def cancel(self, job_id: str) -> None:
        """End a job early. Nothing happens to a finished job.

        Raises:
            JobNotFoundError: there is no such job.
        """
        if not await self._store.run("cancel", job_id):
            raise job_not_found(job_id)

    async def delete(self, job_id: str) -> None:
        """Delete a finished job.

        Raises:
            JobNotFoundError: there is no such job.
            FailedPreconditionError: the job has not finished, or its output is being written.
        """
        self._ended.pop(job_id, None)
        outcome = await self._store.run("delete", job_id)
        if outcome == b"MISSING":
            raise job_not_found(job_id)
        if outcome == b"UNFINISHED":
            raise FailedPreconditionError(f"{job_name(job_id)} has not finished; cancel it first")
        if outcome == b"WRITING":
            raise FailedPreconditionError(f"the output of {job_name(job_id)} is being written; wait until it has ended")

    def _too_many_jobs(self, tenant: str) -> ResourceExhaustedError:
        return ResourceExhaustedError(
            f"tenant {tenant!r} has its limit of {self._config.max_tenant_jobs} unfinished jobs", _QUOTA_RETRY
        )

    def _too_many_items(self, tenant: str, held: int, count: int) -> ResourceExhaustedError:
        return ResourceExhaustedError(
            f"tenant {tenant!r} has {held} items in its unfinished jobs, this one {count}; accepted: together "
            f"{self._config.max_tenant_items}",
            _QUOTA_RETRY,
        )

    def _too_many_bytes(self, which: bytes, tenant: str) -> ResourceExhaustedError:
        if which == b"TENANT":
            held = f"tenant {tenant!r} has more than its limit of {self._config.max_tenant_bytes} bytes"
        else:
            held = f"the store has more than its limit of {self._config.max_stored_bytes} bytes"
        return ResourceExhaustedError(f"{held} of items and results; delete finished jobs, or try later", _QUOTA_RETRY)


def _milliseconds(seconds: float) -> int:
    return round(seconds * 1000)
