"""Leases chunks to workers, and commits or requeues them."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Final

from google.rpc import status_pb2

from zoofleet._wire.levels import BASIC
from zoofleet._wire.names import DEFAULT_POOL
from zoofleet._wire.status import from_status, to_status
from zoofleet.errors import (
    DataLossError,
    LeaseLostError,
    PoisonItemError,
    ZoofleetError,
)
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.job_control import JobControl, milliseconds
from zoofleet.scheduler.queue.quotas import too_many_bytes
from zoofleet.scheduler.queue.range_state import RANGE_SECONDS
from zoofleet.scheduler.queue.recent_results import Newest
from zoofleet.scheduler.queue.records import (
    Cause,
    Lease,
    LeasedItem,
    ReadyResult,
    Reaped,
)
from zoofleet.scheduler.queue.retention import make_room, make_room_for_blobs
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store

_RESERVED_SWEEPS: Final = 5
"""Number of sweeps after its last claim for which a worker stays reserved for items in quarantine."""

_REFUSALS_KEPT: Final = 600.0
"""Seconds without a refusal of a model after which the next refusal counts as the first one again."""

_LONGEST_PAUSE: Final = 30.0
"""Most seconds for which a worker that keeps failing is left alone."""

_DATA_LOST: Final = to_status(DataLossError("Redis has lost this item; submit it again")).SerializeToString()


class Leases(JobControl):
    """The part of `Queue` that runs jobs."""

    def __init__(self, store: Store, config: SchedulerConfig, blobs: Blobs | None = None) -> None:
        super().__init__(store, config, blobs)
        self.newest = Newest(is_wanted=config.status_address is not None)
        """The newest of the results that were committed here."""
        poison = PoisonItemError(
            f"dead-lettered after {config.max_attempts} attempts, each of which ended with a dead worker"
        )
        self._poison = to_status(poison).SerializeToString()
        # A worker that lives beats in this time, even if it has to find another scheduler first.
        self._verdict_ms = milliseconds(config.heartbeat_timeout + 2 * config.heartbeat_interval)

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
        saturated: Collection[str] = (),
        costs: str = "",
        crowded: str = "",
        pool: str = DEFAULT_POOL,
        level: int = BASIC,
        has_range: bool = False,
        started_range: int = 0,
        on_empty: Callable[[], None] = lambda: None,
    ) -> Lease | None:
        """Lease the next chunk to a worker, and return the lease, or None where the worker gets none.

        Args:
            worker_id: the worker.
            max_items: the most items that the chunk may have.
            builders: the builders that the worker can load, as in `WorkerRecord.builders`.
            instance: the id of the worker's process, which gets nothing where another one is registered.
            window: the most items that the worker may hold at once, from all replicas together.
            loaded: the models in the worker's memory, whose chunks go first within limits.
            refused: the models whose chunks the worker must not get now.
            saturated: the ids of the jobs of which it gets only ranges, because it holds many of their stalled items.
            costs: what items cost the worker, as `Pace.costs` says it. Where nothing is said, all cost the same.
            crowded: the builders that do not fit into the worker's free memory, as `Pace.crowded` says it.
            pool: the worker's pool.
            level: the worker's feature level, as in `WorkerRecord.level`.
            has_range: whether the worker runs a range of this scheduler, so that it gets no other one.
            started_range: the token of its last range that has started all of its items.
            on_empty: called if nothing waits for any worker with these builders, pool and level.
        """
        config = self._config
        chunk = await self._store.run(
            "claim",
            worker=worker_id,
            instance=instance,
            chunk_items=max_items,
            chunk_bytes=config.chunk_bytes,
            chunk_us=round(config.chunk_seconds * 1e6) if costs else 0,
            lease_ms=milliseconds(config.lease),
            worker_window=window,
            reserve_ms=milliseconds(_RESERVED_SWEEPS * config.sweep_interval),
            builder_names=",".join(builders),
            loaded_models=_queued_names(loaded),
            refused_models=_queued_names(refused),
            saturated_jobs=",".join(saturated),
            data_lost=_DATA_LOST,
            max_running=config.max_tenant_running,
            costs=costs,
            crowded=crowded,
            worker_pool=pool,
            worker_level=level,
            has_range=int(has_range),
            started_range=started_range,
            range_us=round(RANGE_SECONDS * 1e6),
        )
        if not chunk:
            self.counts.claims["empty"] += 1
            if chunk == 0:
                on_empty()
            return None
        return await self._lease_of(chunk)

    async def _lease_of(self, chunk: Sequence[Any]) -> Lease | None:
        """Return the lease that `claim.lua` has answered, with its large items. None where one has gone meanwhile."""
        token, job_id, tenant, task_index, start, attempts, task, indices, ids, data, *facts = chunk
        more, trace, pool, left, is_listed, has_ranges = facts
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
            pool=keys.plain_pool(pool.decode()),
            following=left,
            is_listed=bool(is_listed),
            has_ranges=bool(has_ranges),
        )
        if None in data:  # its job has ended, or the next claim finds that it is lost
            await self.release(lease, Cause.INNOCENT)
            return None
        self.counts.leased(lease.tenant, 0 if lease.is_range else len(items))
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
        lost = await self._store.run("renew", milliseconds(self._config.lease), *fields)
        return frozenset(map(int, lost))

    async def commit(self, lease: Lease, results: Sequence[ReadyResult]) -> None:
        """Commit results of a leased chunk. The lease ends with the chunk's last result.

        A job whose results exceed the bytes of its tenant or of the store ends as FAILED.

        Raises:
            LeaseLostError: the lease is gone; nothing was committed.
        """
        config = self._config
        fields = [field for result in results for field in (result.index, result.error_field, result.data)]
        extras: dict[int | str, object] = {
            each.index: (each.extra_rows, each.extra_errors) for each in results if each.extra_rows or each.extra_errors
        }
        quota = str(config.max_tenant_blob_bytes)
        extras |= {f"files {each.index}": (each.files, quota) for each in results if each.files}
        answer = await self._store.run(
            "commit", *lease.fence, config.max_tenant_bytes, config.max_stored_bytes, json.dumps(extras), *fields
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
        elif answer == b"BLOBS":
            if not await make_room_for_blobs(self._store, config, lease.tenant, 0):
                await self.fail(lease.job_id, self._blobs.full(lease.tenant))
        elif answer != b"OK" and not await make_room(self._store, config, lease.tenant, 0):
            await self.fail(lease.job_id, too_many_bytes(self._config, answer, lease.tenant))

    async def retry(self, lease: Lease, results: Sequence[ReadyResult]) -> list[ReadyResult]:
        """Let items of a leased chunk run again later whose errors may pass, and return the results that stand.

        The error of an item whose server asks for a longer wait than `load_timeout` stands too.

        Raises:
            LeaseLostError: the lease is gone.
        """
        passing = {
            result.index: result
            for result in results
            if result.retry_after is not None
            and not (result.server_wait and result.retry_after > self._config.load_timeout)
        }
        if not passing:
            return list(results)
        # Spread, since what was away for one chunk was away for many.
        pause = self._config.retry_backoff * random.uniform(0.75, 1.25)  # noqa: S311 - no secret
        fields = [
            field
            for index, item in passing.items()
            for field in (index, milliseconds(item.retry_after or 0), int(item.throttled), item.server_wait)
        ]
        grace = milliseconds(self._config.load_timeout)
        spent = await self._store.run("retry", *lease.fence, milliseconds(pause), grace, *fields)
        if spent == b"GONE":
            raise LeaseLostError(f"lease {lease.token} is gone")
        return [result for result in results if result.index not in passing or result.index in spent]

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
            keys.queued_name(model, lease.pool),
            worker_id,
            lease.job_id,
            to_status(error).SerializeToString(),
            milliseconds(self._config.load_timeout),
            milliseconds(_REFUSALS_KEPT),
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
            milliseconds(config.sweep_interval),
            milliseconds(config.refusal_backoff),
            milliseconds(_LONGEST_PAUSE),
        )
        return pause / 1000

    async def accept(self, model: str, pool: str) -> None:
        """Note that a worker of a pool could load a model after all."""
        await self._store.call("DEL", keys.refusals(model), keys.refusals(model, pool))

    async def refusal(self, model: str, pool: str = "") -> ZoofleetError | None:
        """Return why workers could not load a model lately, or None where one could or none has tried."""
        status = await self._store.call("HGET", keys.refusals(model, pool), "status")
        return None if status is None else from_status(status_pb2.Status.FromString(status))

    async def reap(self) -> Reaped:
        """Take back expired leases, give up items, and drop expired uploads and jobs: at most 100 of each."""
        answer = await self._store.run("reap", self._config.max_attempts, self._poison, self._verdict_ms)
        leases, given_up, uploads, jobs, more = answer
        self.counts.expired_leases += leases
        return Reaped(leases, given_up, uploads, jobs, bool(more))


def _queued_names(models: Collection[str]) -> str:
    """Return every name that the models may be queued under, separated by commas."""
    return ",".join(prefix + model for model in models for prefix in ("", keys.EXTENDED))
