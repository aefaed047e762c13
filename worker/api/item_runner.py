"""Runs the items of one task: fetches their files, and passes them through the pipeline."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from typing import Final

from google.rpc import code_pb2

from zoofleet._serving.faults import fault
from zoofleet._storage.calls import in_thread
from zoofleet._storage.storage import Storage
from zoofleet._wire.deadlines import deadline_of
from zoofleet._wire.limits import MAX_ITEM_ID_BYTES, item_too_large
from zoofleet._wire.tracing import is_traced, trace_of
from zoofleet.errors import (
    CancelledError,
    DeadlineExceededError,
    InvalidArgumentError,
    ItemTooLargeError,
    UnavailableError,
    ZoofleetError,
)
from zoofleet.v1 import vision_pb2
from zoofleet.worker.api.item_trace import traced_run
from zoofleet.worker.api.video_segment import Segments
from zoofleet.worker.api.vision_task import VisionTask
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.engine.fair_queue import Entry, is_late
from zoofleet.worker.engine.items import EncodedItem, UnreadItem
from zoofleet.worker.engine.pipeline import Pipeline, Work

__all__ = ["LARGE_FILE_ITEMS", "SLOW_FETCH", "ItemRunner"]

_LARGE_FILE_BYTES: Final = 32 * 1024 * 1024
LARGE_FILE_ITEMS: Final = 4
"""Maximum items with files above `_LARGE_FILE_BYTES` that a worker has fetched and not yet answered. Senders bound
the bytes that they send, but not those of the files that their URIs name."""


SLOW_FETCH: Final = "the file was not fetched in time"
"""The message of an item's error after its runner's `fetch_timeout`."""


class ItemRunner:
    """Has items worked on, and reports each result when it is ready.

    Args:
        config: the worker's settings, for its limits.
        readers: the threads that read files.
        large_files: the worker's `LARGE_FILE_ITEMS` slots.
        pipeline: does the work; items of all streams share it.
        segments: does it for items that are segments of videos.
        storage_of: returns what an item may read, given the tenant that it names.
        task: what to do with each item.
        on_result: called once for each item, unless the runner is closed first.
        fetch_timeout: the seconds that a file may take; None for the storage's own limits.
    """

    def __init__(
        self,
        config: WorkerConfig,
        readers: Executor,
        large_files: asyncio.Semaphore,
        pipeline: Pipeline,
        segments: Segments,
        storage_of: Callable[[str], Storage],
        task: VisionTask,
        on_result: Callable[[vision_pb2.Result], None],
        fetch_timeout: float | None = None,
    ) -> None:
        self._config = config
        self._readers = readers
        self._large_files = large_files
        self._pipeline = pipeline
        self._segments = segments
        self._storage_of = storage_of
        self._task = task
        self._on_result = on_result
        self._fetch_timeout = fetch_timeout
        self._items: dict[int, tuple[str, asyncio.Task[None] | Work[vision_pb2.Result]]] = {}
        """Ids of the items that are being worked on, and the work, by their positions."""
        self._is_traced = is_traced()
        self._trace = trace_of()
        """The context of the call's trace, until the first item has taken it: that one's stages stand for all."""

    async def start(self, position: int, item_id: str, item: vision_pb2.Item | ItemTooLargeError) -> None:
        """Start an item once the pipeline has a slot for it. `position` must be unique."""
        self._items[position] = item_id, await self._start(position, item_id, item)

    def cancel(self, position: int) -> None:
        """Drop an item unless it runs already. Its result is then CANCELLED."""
        if position in self._items:
            item_id, work = self._items.pop(position)
            if work.cancel():
                self.refuse(item_id)

    def refuse(self, item_id: str) -> None:
        """Report an item as dropped."""
        self._on_result(self._task.failed(item_id, CancelledError("dropped before it ran")))

    def close(self) -> None:
        """Drop all items that have not begun to run."""
        for _, work in list(self._items.values()):
            work.cancel()

    async def _start(
        self, position: int, item_id: str, item: vision_pb2.Item | ItemTooLargeError
    ) -> asyncio.Task[None] | Work[vision_pb2.Result]:
        """Have an item worked on once there is a slot for it; a task is made only where there is more to wait for."""
        if isinstance(item, vision_pb2.Item) and item.waiting_count:
            self._pipeline.waiting[self._task.model] = item.waiting_count
        if (encoded := self._at_hand(position, item_id, item)) is not None:
            work = await self._task.post(self._pipeline, item_id, encoded, functools.partial(self._ended, position))
            if work is not None:
                return work
        task = await self._pipeline.start(functools.partial(self._answer, item_id, item), bulk=self._task.bulk)
        task.add_done_callback(lambda _: self._ended(position, None))
        return task

    def _at_hand(
        self, position: int, item_id: str, item: vision_pb2.Item | ItemTooLargeError
    ) -> EncodedItem | UnreadItem | None:
        """Return an item that may run without a task; None if it may have to be downloaded, cut, traced or refused."""
        if (
            isinstance(item, ItemTooLargeError)
            or item.HasField("deadline")
            or self._task.message.HasField("video")
            or (self._is_traced and (item.traceparent or self._trace))
            or len(item_id.encode()) > MAX_ITEM_ID_BYTES
            or len(item.media) != self._task.kind.media_count
        ):
            return None
        uris = [media.uri for media in item.media]
        if all(uri.startswith("file:") for uri in uris):
            read = functools.partial(self._read_files, self._storage_of(item.tenant), uris)
            return UnreadItem(self._readers, read, functools.partial(self._start_again, position, item_id, item))
        media = [data for media in item.media if 0 < len(data := media.data) <= self._config.max_item_bytes]
        return EncodedItem(media) if len(media) == len(item.media) else None

    def _read_files(self, storage: Storage, uris: list[str]) -> EncodedItem | None:
        """Read an item's local files, in a thread. Return None if one is large or cannot be read."""
        limit = min(self._config.max_item_bytes, _LARGE_FILE_BYTES)
        try:
            return EncodedItem([storage.read(uri, limit) for uri in uris])
        except Exception:  # noqa: BLE001 - `_start_again` meets it again, and reports it
            return None

    def _start_again(self, position: int, item_id: str, item: vision_pb2.Item) -> None:
        """Give an item that `_read_files` has declined to a task, which waits for a slot or reports the error."""

        async def answer() -> None:
            running = await self._pipeline.start(functools.partial(self._result, item_id, item), bulk=self._task.bulk)
            self._on_result(await running)

        task = asyncio.create_task(answer())
        task.add_done_callback(lambda _: self._ended(position, None))
        self._items[position] = item_id, task

    def _ended(self, position: int, result: vision_pb2.Result | None) -> None:
        self._items.pop(position, None)
        if result is not None:
            self._on_result(result)

    async def _answer(self, item_id: str, item: vision_pb2.Item | ItemTooLargeError) -> None:
        if self._is_traced and (parent := getattr(item, "traceparent", "") or self._trace):
            self._trace = ""
            with traced_run(self._task.message.model, parent) as trace:
                result = await self._result(item_id, item, trace.ran)
                if result.HasField("error"):
                    trace.error = code_pb2.Code.Name(result.error.code)
        else:
            result = await self._result(item_id, item)
        self._on_result(result)

    async def _result(
        self,
        item_id: str,
        item: vision_pb2.Item | ItemTooLargeError,
        observe: Callable[[Entry, float], object] | None = None,
    ) -> vision_pb2.Result:
        try:
            if isinstance(item, ItemTooLargeError):
                raise item
            deadline = deadline_of(item)
            if is_late(deadline):
                raise DeadlineExceededError("the item's deadline had passed when it arrived")
            if len(item_id.encode()) > MAX_ITEM_ID_BYTES:
                raise InvalidArgumentError(
                    f"an item_id of {len(item_id.encode())} bytes; accepted: {MAX_ITEM_ID_BYTES}"
                )
            if self._task.message.HasField("video"):
                return await self._segments.run(self._task, item_id, item, deadline)
            async with self._fetched(item) as encoded:
                return await self._task.run(self._pipeline, item_id, encoded, deadline, observe)
        except ZoofleetError as error:
            return self._task.failed(item_id, error)
        except Exception:  # noqa: BLE001 - one item must not end the others
            return self._task.failed(item_id, fault("an item"))

    @asynccontextmanager
    async def _fetched(self, item: vision_pb2.Item) -> AsyncIterator[EncodedItem]:
        """Yield an item with its files. If one turns out to be large, it is fetched again once a slot is free."""
        limit = self._config.max_item_bytes
        encoded = None
        try:
            encoded = await self._encoded(item, min(limit, _LARGE_FILE_BYTES))
        except ItemTooLargeError:
            if limit <= _LARGE_FILE_BYTES:
                raise
        if encoded is not None:
            yield encoded
        else:
            async with self._large_files:
                yield await self._encoded(item, limit)

    async def _encoded(self, item: vision_pb2.Item, max_file_bytes: int) -> EncodedItem:
        """Check an item, and fetch those of its media that are given by URI."""
        kind = self._task.kind
        if len(item.media) != kind.media_count:
            raise InvalidArgumentError(f"{len(item.media)} media in an item; {kind.method} takes {kind.media_count}")
        return EncodedItem([await self._bytes_of(media, item.tenant, max_file_bytes) for media in item.media])

    async def _bytes_of(self, media: vision_pb2.Media, tenant: str, max_file_bytes: int) -> bytes:
        limit = self._config.max_item_bytes
        which = media.WhichOneof("source")
        if which == "uri":
            read = functools.partial(self._storage_of(tenant).read, media.uri, max_file_bytes)
            try:
                async with asyncio.timeout(self._fetch_timeout):
                    return await in_thread(read, self._readers)
            except TimeoutError:
                raise UnavailableError(SLOW_FETCH) from None
        if which is None:
            raise InvalidArgumentError("media has neither data nor uri")
        if which == "segment":
            raise InvalidArgumentError("a segment of a video for a task without 'video'")
        if len(media.data) > limit:
            raise item_too_large(len(media.data), limit)
        return media.data
