"""Reads the videos of a job's manifest: a worker cuts each into segments, which are the job's items."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace
from itertools import dropwhile
from typing import Any, Final

from zoofleet._catalog import ModelName
from zoofleet._serving.manifests.formats import shortened
from zoofleet._serving.manifests.source import ManifestItem
from zoofleet._serving.storage.calls import in_thread
from zoofleet._serving.storage.storage import Storage
from zoofleet._values.segment_items import failed_segment, span_of
from zoofleet._wire.backoff import backoff
from zoofleet._wire.calls import typed_errors
from zoofleet._wire.levels import level_of
from zoofleet._wire.limits import MAX_ITEM_ID_BYTES, SEGMENT_ID_BYTES
from zoofleet._wire.parts import Joiner
from zoofleet.errors import (
    DataLossError,
    InternalError,
    UnavailableError,
    UnimplementedError,
    WorkerNotFoundError,
    ZoofleetError,
)
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.fleet.registry import Fleet, WorkerRecord
from zoofleet.scheduler.manifests.reader import PAGE_BYTES, ManifestReader, digest
from zoofleet.scheduler.queue.records import JobRecord, StagedItem
from zoofleet.scheduler.reading.turns import Turns
from zoofleet.v1 import vision_pb2, vision_pb2_grpc

_FIRST_PAUSE: Final = 0.5
_LONGEST_PAUSE: Final = 10.0
"""Seconds between two attempts at a video. Where there is no worker the job waits for one, as any other."""

_ATTEMPTS: Final = 5
"""Workers that may be lost at one place of a video before the rest of it is given up, for the sake of all others."""


class VideoReader(ManifestReader):
    """Reads the segments that a job does not have yet, of one video after the other.

    Which video and frame come next, the job's last item says; so whoever goes on has one video cut anew, not all.

    Args:
        storage: the files that manifests may be. Videos are read by workers, under their own rules.
        job: the job as it stands.
        config: the scheduler's limits and times.
        turns: admits its reads.
        fleet: the workers that cut.
    """

    def __init__(self, storage: Storage, job: JobRecord, config: SchedulerConfig, turns: Turns, fleet: Fleet) -> None:
        super().__init__(storage, job, config, turns)
        self._tasks = job.spec.tasks
        self._tenant = job.spec.tenant
        self._pool = job.spec.pool
        self._last = job.last
        self._fleet = fleet
        self._segments: AsyncGenerator[StagedItem] | None = None
        self._is_listing = False

    @property
    def wait_reason(self) -> ZoofleetError | None:
        """Why `read` has not returned yet; None if it waits for a worker."""
        return super().wait_reason if self._is_listing else None

    async def read(self, most: int) -> None:
        """Read on until the page has `most` segments or some MiB, or the manifest ends.

        Raises:
            DataLossError: the manifest is not the one that the job's items came from.
            ZoofleetError: the manifest cannot be read, or the worker is gone. The next call tries again.
        """
        size = sum(len(item.data) for item in self.page)
        if self._segments is None:
            self._segments = self._remaining()
        try:
            while len(self.page) < most and size < PAGE_BYTES:
                item = await anext(self._segments, None)
                if item is None:
                    self.is_complete = True
                    return
                self.page.append(item)
                size += len(item.data)
        except ZoofleetError:
            self._segments = None
            if not self.page:
                raise  # else these first; the next attempt will tell what is wrong

    def drop(self, count: int) -> None:
        """Take segments off the page that the job has now."""
        if count:
            self._last = self.page[count - 1].item_id
        super().drop(count)

    def rest(self) -> None:
        """Let the worker close the video until the job has room again."""
        self._segments = None
        super().rest()

    async def _remaining(self) -> AsyncGenerator[StagedItem]:
        """Yield the segments after those that the job has and the page."""
        last, tail = (self.page[-1].item_id, digest(self.page[-1])) if self.page else (self._last, self._tail)
        video, start, end = span_of(last)
        listed = self._typed(self._open(0))
        if last:
            listed = dropwhile(lambda row: _name_of(row.item_id) != video, listed)
        skipped = self.page[-1].skipped if self.page else self._skipped
        rows = self._selection.select(listed, skipped, keep_first=bool(last))
        while (row := await self._next_row(rows)) is not None:
            name = _name_of(row.item_id)
            if last and start == end:  # that was an error, after which nothing of the video comes
                last = ""
                continue
            async with aclosing(self._cut(row, name, start if last else 0)) as items:
                if last and ((first := await anext(items, None)) is None or digest(first) != tail):
                    changed = DataLossError(f"from frame {end} on: the video has changed, or can no longer be read")
                    yield replace(self._failed(row, end, changed), skipped=row.skipped)
                    last = ""
                    continue
                last = ""
                async for item in items:
                    yield replace(item, skipped=row.skipped)
        if last:
            raise DataLossError(f"{self.uri} has changed: {video[:200]!r} no longer exists")

    async def _next_row(self, rows: Any) -> ManifestItem | None:
        self._is_listing = True
        end_turn = await self._take_turn()
        try:
            return await in_thread(lambda: self._account.run(lambda: next(rows, None)))
        finally:
            self._is_listing = False
            end_turn()

    async def _cut(self, row: ManifestItem, name: str, start: int) -> AsyncGenerator[StagedItem]:
        """Yield the segments of a video from a frame on. Where a worker is lost, another one goes on.

        Raises:
            UnavailableError: the worker cannot cut videos.
        """
        if isinstance(row.item, ZoofleetError):
            yield self._failed(row, 0, row.item)
            return
        row.item.item_id, row.item.tenant = name, self._tenant
        models = [ModelName.parse(task.model) for task in self._tasks]
        # Older workers cannot parse the names of custom weights, or newer options.
        custom, level = [model for model in models if model.is_custom], level_of(*self._tasks)
        failures, pauses = 0, backoff(_FIRST_PAUSE, _LONGEST_PAUSE)
        while True:
            while not (workers := self._fleet.able(*custom, level=level, pool=self._pool)):  # noqa: ASYNC110
                await asyncio.sleep(_FIRST_PAUSE)
            worker = random.choice(workers)  # noqa: S311 - spreads load, guards nothing
            try:
                async for item in self._cut_by(worker, row.item, start):
                    yield item
                    start, failures = span_of(item.item_id)[2], 0
                return
            except (UnimplementedError, WorkerNotFoundError) as error:  # an older worker, or one that has just left
                raise UnavailableError(f"{worker.name} cannot split videos: {error}") from None
            except ZoofleetError as error:
                failures += 1
                if failures == _ATTEMPTS:
                    yield self._failed(row, start, InternalError(f"workers failed to split the video: {error}"))
                    return
            await asyncio.sleep(next(pauses))

    async def _cut_by(self, worker: WorkerRecord, video: vision_pb2.Item, start: int) -> AsyncGenerator[StagedItem]:
        request = vision_pb2.CutVideoRequest(item=video, tasks=self._tasks, first_frame=start)
        joiner = Joiner(vision_pb2.Item, self._max_item_bytes)
        call: Any = vision_pb2_grpc.VisionStub(self._fleet.channel(worker.worker_id)).CutVideo(request)
        try:
            with typed_errors():
                async for response in call:
                    for item_id, item in joiner.take(response):
                        yield self._staged(item_id, item, video.source)
        finally:
            call.cancel()

    def _failed(self, row: ManifestItem, start: int, error: ZoofleetError) -> StagedItem:
        item = failed_segment(_name_of(row.item_id), start, error)
        source = row.item.source if isinstance(row.item, vision_pb2.Item) else vision_pb2.Source()
        return self._staged(item.item_id, item, source)

    def _staged(self, item_id: str, item: vision_pb2.Item | ZoofleetError, video: vision_pb2.Source) -> StagedItem:
        """Stage a segment with its video's source. Errors need it too, to replace the video's earlier frames."""
        if not isinstance(item, vision_pb2.Item):
            return StagedItem.of(item_id, item, self._max_item_bytes, video.SerializeToString())
        if video.name:
            is_last = bool(item.source.name) and not item.source.partial
            item.source.CopyFrom(video)
            item.source.partial = not is_last
        return StagedItem.of(item_id, item, self._max_item_bytes)


def _name_of(item_id: str) -> str:
    """Return a video's name, which leaves room for the frames of a segment."""
    return shortened(item_id, MAX_ITEM_ID_BYTES - SEGMENT_ID_BYTES)
