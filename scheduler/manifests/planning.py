"""Chooses whether a job with a manifest and an output runs as items or as ranges, and makes its ranges."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import grpc.aio

from zoofleet._catalog import ModelName
from zoofleet._inputs.ranges import shard_of
from zoofleet._storage.calls import in_thread
from zoofleet._wire.levels import RANGES, level_of
from zoofleet._wire.names import job_name
from zoofleet._wire.status import from_rpc_error
from zoofleet.errors import AbortedError, ResourceExhaustedError, UnavailableError, ZoofleetError
from zoofleet.scheduler.fleet.chunk_sizing import expected_rate
from zoofleet.scheduler.fleet.registry import WorkerRecord
from zoofleet.scheduler.manifests.expansion import PAGE_ITEMS, DeathGuard, Expansion, Reading
from zoofleet.scheduler.manifests.range_sources import ListReader, ShardReader, list_ranges, shard_ranges
from zoofleet.scheduler.manifests.reader import ManifestReader, digest
from zoofleet.scheduler.manifests.window import Extension
from zoofleet.scheduler.queue.range_state import range_items
from zoofleet.scheduler.queue.records import JobRecord, StagedItem
from zoofleet.v1 import jobs_pb2, ranges_pb2, ranges_pb2_grpc

_SMALL_ITEMS: Final = 1000
"""Items up to which a job runs as items, unless `manifest_window` is smaller. It then writes a single part."""

_PROBED_WORKERS: Final = 4
_PROBE_SECONDS: Final = 10.0
_ESTIMATE_SECONDS: Final = 5.0
"""How long the first ranges wait for an estimate of the manifest's size."""

_UNKNOWN_SHARD_ITEMS: Final = 1000
_PLANNED_ITEMS: Final = 16384
_PLANNED_RANGES: Final = 256
"""What one step plans at most, unless a single range has more items."""

_DECLINED: Final = (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.UNIMPLEMENTED)


def items_reason(spec: jobs_pb2.Job) -> str:
    """Return why a job cannot run as ranges, whatever its manifest is; empty if it may."""
    if spec.tasks[0].HasField("video"):
        return "the frames of a video are written in order"
    return "the COCO format numbers images across parts" if spec.output.format == jobs_pb2.Output.FORMAT_COCO else ""


class Choosing(Expansion):
    """Reads the first page of a manifest, stores the job's mode, and raises AbortedError so that reading restarts."""

    def __init__(self, reading: Reading, job: JobRecord, change: asyncio.Event) -> None:
        spec = jobs_pb2.Job()
        spec.CopyFrom(job.spec)
        spec.result_folders.extend(spec.skip_done)
        spec.ClearField("skip_done")  # finding the first item that is not done may take all of the shards
        super().__init__(reading, replace(job, spec=spec), change)

    async def _wait_for_room(self) -> int:
        return PAGE_ITEMS

    async def _extend(self, items: Sequence[StagedItem]) -> Extension:
        small, reader = min(_SMALL_ITEMS, self._config.manifest_window), self._reader
        shard = json.loads(items[0].cursor or "{}").get("shard", "") if items else ""
        count = len(items) if reader.is_complete else small + 1
        if shard and not reader.is_complete and len(items) <= small and self._estimate is not None:
            self._estimate.note(0, items)
            await self._estimate.wait(_ESTIMATE_SECONDS)
            count = count if self._estimate.unread is None else len(items) + self._estimate.unread
        mode, reason = "items", f"the manifest has only about {count} items"
        if count > small:
            is_listed = reader.listing is not None and reader.listing.is_list_of_shards(shard)
            mode = "list" if not shard else "listed_shards" if is_listed else "shards"
            reason = f"the manifest has more than {small} items, and the job has an output"
            if refusal := await self._refusal(items, shard):
                mode, reason = "items", refusal
        await self._queue.choose_mode(self._job.job_id, mode, reason, reader.choices.findings)
        raise AbortedError("the job has its mode")

    async def _refusal(self, items: Sequence[StagedItem], shard: str) -> str:
        """Ask some workers whether they could run a range, and return why none can. Empty if there are none yet."""
        spec, fleet = self._job.spec, self._fleet
        models = [ModelName.parse(task.model) for task in spec.tasks]
        able = fleet.able(*models, level=level_of(*spec.tasks), pool=spec.pool)
        if not (workers := [worker for worker in able if worker.level >= RANGES]):
            return "the workers are older than 0.5" if able else ""
        job = jobs_pb2.Job(name=job_name(self._job.job_id), tenant=spec.tenant, tasks=spec.tasks, output=spec.output)
        job.image_column, job.member_suffix = spec.image_column, spec.member_suffix
        if shard:
            listing = self._reader.listing
            file = listing.described(shard) if listing is not None else shard
            whole = StagedItem(shard, shard_of(file).SerializeToString())
            (first,) = await in_thread(partial(shard_ranges, self._storage, [whole], [1], 1, ""))
        else:
            plain = [StagedItem(items[0].item_id, items[0].content, items[0].status)]
            (first,) = await in_thread(partial(list_ranges, self._storage, job, plain, 1, self._config.max_item_bytes))
        request = ranges_pb2.RunRangeRequest(
            job=job, range=first, max_item_bytes=self._config.max_item_bytes, validate_only=True
        )
        asked = random.sample(workers, min(len(workers), _PROBED_WORKERS))
        refusals = await asyncio.gather(*(self._ask(worker, request) for worker in asked))
        return refusals[0] if all(refusals) else ""

    async def _ask(self, worker: WorkerRecord, request: ranges_pb2.RunRangeRequest) -> str:
        try:
            stub: Any = ranges_pb2_grpc.RangesStub(self._fleet.channel(worker.worker_id))
            await stub.RunRange(request, timeout=_PROBE_SECONDS).read()
        except grpc.aio.AioRpcError as error:
            if error.code() in _DECLINED:
                return f"{worker.name} cannot run ranges of this job: {from_rpc_error(error)}"
        except ZoofleetError:
            pass  # it has left
        return ""


class Planning(Expansion):
    """Keeps a job supplied with ranges, and lets it end once the last one has."""

    def __init__(self, reading: Reading, job: JobRecord, change: asyncio.Event) -> None:
        # The reader and the estimate count the manifest's entries, not the job's queued items.
        super().__init__(reading, replace(job, items=job.ranges.planned if job.ranges else 0), change)
        self._job = job
        self._range_items = 1
        self._shard_items = _UNKNOWN_SHARD_ITEMS
        self._is_estimated = False

    def _new_reader(self, job: JobRecord) -> ManifestReader:
        arguments = (self._storage, job, self._config, self._reading.turns)
        if job.ranges is None or job.ranges.source == "list":
            return ListReader(*arguments)
        return ShardReader(*arguments, is_listed=job.ranges.source == "listed_shards")

    async def run(self, guard: DeathGuard) -> ZoofleetError | None:
        """Do as `Expansion.run`, and then wait for the job's ranges."""
        failure = await super().run(guard)
        while failure is None:
            try:
                await self._refresh()
                if (failure := self._too_many()) is None and not (self._job.ranges and self._job.ranges.open):
                    if await self._note(is_complete=True):
                        return None
                    continue
            except (UnavailableError, ResourceExhaustedError):
                await asyncio.sleep(self._config.sweep_interval)  # Redis is unavailable or full
            else:
                await self._wait_for_change()
        return failure

    def _too_many(self) -> ZoofleetError | None:
        limit = self._config.max_manifest_items
        if self._job.item_count <= limit:
            return None
        return ResourceExhaustedError(f"{self._reader.uri} lists more than {limit} items; split it")

    async def _read(self, most: int) -> ZoofleetError | None:
        return self._too_many() or await super()._read(most)

    async def _wait_for_room(self) -> int:
        """Wait until the job is short of ranges, and return for how many entries of the manifest."""
        while True:
            await self._refresh()
            job, workers = self._job, len(self._fleet.view)
            room = workers + workers // 2 + 2 - (job.ranges.open if job.ranges else 0)
            if room > 0 and (job.item_bytes < self._config.max_tenant_bytes // 4 or not job.item_bytes):
                break
            await self._wait_for_change()
        self._reader.yield_memory()
        self._range_items = size = self._size_of_ranges()
        if not self._is_estimated:
            return 1 if isinstance(self._reader, ShardReader) else PAGE_ITEMS
        if isinstance(self._reader, ShardReader):
            return min(min(room, _PLANNED_RANGES) * max(size // self._shard_items, 1), PAGE_ITEMS)
        return size * min(room, _PLANNED_RANGES, max(_PLANNED_ITEMS // size, 1))

    def _size_of_ranges(self) -> int:
        job, view = self._job, self._fleet.view
        measured = next(iter(view.values())).item_seconds if view else {}
        rate = (job.ranges and job.ranges.rate) or expected_rate(measured, [task.model for task in job.spec.tasks])
        return range_items(job.item_count, max(self._unread(), len(self._reader.page)), len(view), rate)

    def _unread(self) -> int:
        """Return the estimated items that the job does not count yet."""
        reader, state, unplanned = self._reader, self._job.ranges, 0.0
        if self._estimate is not None and state is not None and (reader.page or not reader.is_complete):
            if isinstance(reader, ShardReader):
                last = json.loads(reader.cursor or "{}").get("shard") or (reader.page and reader.page[0].item_id)
                own, later = self._estimate.of_shard(last or "") or (0, 0)
                unplanned = state.shard_yield * (later + own * (not reader.cursor))
            else:
                unplanned = self._estimate.unread or 0
        return round(unplanned + (state.pending if state else 0))

    async def _refresh(self) -> None:
        self._job = await self._queue.get(self._job.job_id)
        await self._note()

    async def _note(self, *, is_complete: bool = False) -> bool:
        """Store the estimate, and let Redis drop what is finished. Return False if a step has come between."""
        with suppress(AbortedError):
            skipped = self._reader.skipped if is_complete else ""
            job = self._job
            await self._window.extend(
                job, job.items, (), window=0, complete=is_complete, skipped=skipped, unread=self._unread()
            )
            return True
        return False

    async def _extend(self, items: Sequence[StagedItem]) -> Extension:
        reader, estimate, job = self._reader, self._estimate, self._job
        if items and estimate is not None:
            await self._survey(items)
            ranges = await self._ranges_of(items)
            last = items[-1]
            notes = {"tail": digest(last), "last": last.item_id, "skipped": last.skipped, "cursor": last.cursor}
            notes |= {"findings": reader.choices.findings, "unread": str(self._unread() or "")}
            await self._queue.plan(job.job_id, reader.first, len(items), ranges, {k: v for k, v in notes.items() if v})
            if not isinstance(reader, ShardReader):
                estimate.note(reader.first, items)
            reader.drop(len(items))
        return Extension(reader.first, 0, None, alone=False)

    async def _survey(self, items: Sequence[StagedItem]) -> None:
        """Start the estimate, and wait a moment for it if there is none yet."""
        if (estimate := self._estimate) is None:
            return
        estimate.move_to(self._reader.cursor or items[0].cursor)
        await estimate.wait(0 if self._is_estimated else _ESTIMATE_SECONDS)
        if not self._is_estimated:
            self._is_estimated, self._range_items = True, self._size_of_ranges()

    async def _ranges_of(self, items: Sequence[StagedItem]) -> list[ranges_pb2.Range]:
        reader, size = self._reader, self._range_items
        if not isinstance(reader, ShardReader):
            limit = self._config.max_item_bytes
            return await in_thread(partial(list_ranges, self._storage, self._job.spec, items, size, limit))
        counts = []
        for item in items:
            known = self._estimate.of_shard(item.item_id) if self._estimate else None
            self._shard_items = max(round(known[0]), 1) if known else self._shard_items
            counts.append(self._shard_items)
        return await in_thread(partial(shard_ranges, self._storage, items, counts, size, reader.done_options))
