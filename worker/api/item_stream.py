"""One stream of items: from messages to values, through the pipeline, and back to messages."""

from __future__ import annotations

import asyncio
import functools
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc.aio
from google.rpc import code_pb2

from zoofleet._serving.faults import fault
from zoofleet._serving.storage.calls import in_thread
from zoofleet._serving.storage.storage import Storage
from zoofleet._wire.deadlines import deadline_of
from zoofleet._wire.limits import MAX_ITEM_ID_BYTES, item_too_large
from zoofleet._wire.parts import Joiner, completed, cut, pack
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

__all__ = ["LARGE_FILE_ITEMS", "ItemStream"]

_LARGE_FILE_BYTES: Final = 32 * 1024 * 1024
LARGE_FILE_ITEMS: Final = 4
"""Maximum items with files above `_LARGE_FILE_BYTES` that a worker has fetched and not yet answered. Senders bound
the bytes that they send, but not those of the files that their URIs name."""


class ItemStream:
    """Reads items, has them worked on, and writes results as they are ready.

    Args:
        config: the worker's settings, for its limits.
        storage_of: returns what an item may read, given the tenant that it names.
        readers: the threads that read files.
        large_files: the worker's `LARGE_FILE_ITEMS` slots.
        pipeline: does the work; items of all streams share it.
        segments: does it for items that are segments of videos.
        task: what to do with each item.
        context: the call that results are written to.
        takes_batches: whether the client takes several results in one message.
    """

    def __init__(
        self,
        config: WorkerConfig,
        storage_of: Callable[[str], Storage],
        readers: Executor,
        large_files: asyncio.Semaphore,
        pipeline: Pipeline,
        segments: Segments,
        task: VisionTask,
        context: grpc.aio.ServicerContext[Any, Any],
        *,
        takes_batches: bool,
    ) -> None:
        self._config = config
        self._storage_of = storage_of
        self._readers = readers
        self._large_files = large_files
        self._pipeline = pipeline
        self._segments = segments
        self._task = task
        self._context = context
        self._takes_batches = takes_batches
        self._results: deque[vision_pb2.Result] = deque()
        """Results that are not written yet."""
        self._changed = asyncio.Event()
        """Set when there are results, or nothing more is read."""
        # Taken when an item is read, given back when its result is written; they end with the stream.
        self._slots = asyncio.Semaphore(config.resolved_stream_items())
        self._items: dict[int, tuple[str, asyncio.Task[None] | Work[vision_pb2.Result]]] = {}
        """Ids of the items that are being worked on, and the work, by their places in the stream."""
        self._read_count = 0
        self._unwanted: set[int] = set()
        """Places of items that are dropped as soon as they are read."""
        self._open_count = 0
        """Items read and not answered yet."""
        self._is_traced = is_traced()
        self._trace = trace_of()
        """The context of the call's trace, until the first item has taken it: that one's stages stand for all."""

    async def run(self, requests: AsyncIterator[Any], draining: asyncio.Event) -> None:
        """Serve the stream to its end.

        Args:
            requests: the messages after the first one.
            draining: no more items are read once it is set.

        Raises:
            InvalidArgumentError: a message is no item, nor a part of one.
            UnavailableError: the worker drains, and everything that was read is answered.
        """
        reader = asyncio.create_task(self._read(requests))
        drained = asyncio.create_task(draining.wait())
        reader.add_done_callback(lambda _: self._changed.set())
        drained.add_done_callback(lambda _: reader.cancel())
        try:
            while not reader.done() or self._open_count:
                await self._changed.wait()
                self._changed.clear()
                await self._write_results()
                if reader.done() and not reader.cancelled():
                    reader.result()
            if reader.cancelled():
                raise UnavailableError("the worker is draining")
        finally:
            # Nobody reads the results any more: what waits is dropped before it runs.
            for pending in (reader, drained, *(work for _, work in self._items.values())):
                pending.cancel()

    def cancel(self, positions: Iterable[int]) -> None:
        """Drop the items at these places unless they run already. Each gets a result all the same, a CANCELLED one."""
        for position in positions:
            if position in self._items:
                item_id, work = self._items.pop(position)
                if work.cancel():
                    self._add(self._task.failed(item_id, _dropped()))
            elif self._read_count <= position < self._read_count + self._config.resolved_inflight_items():
                self._unwanted.add(position)  # sent, but not read; senders have no more than that on the way

    async def _read(self, requests: AsyncIterator[Any]) -> None:
        joiner = Joiner(vision_pb2.Item, self._config.max_item_bytes)
        async for message in requests:
            for given_id, item in joiner.take(message):
                await self._slots.acquire()
                item_id = given_id or str(self._read_count)
                if self._read_count not in self._unwanted:
                    self._items[self._read_count] = item_id, await self._start(self._read_count, item_id, item)
                else:
                    self._unwanted.remove(self._read_count)
                    self._add(self._task.failed(item_id, _dropped()))
                self._open_count += 1
                self._read_count += 1
        joiner.finish()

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
            self._add(await running)

        task = asyncio.create_task(answer())
        task.add_done_callback(lambda _: self._ended(position, None))
        self._items[position] = item_id, task

    def _ended(self, position: int, result: vision_pb2.Result | None) -> None:
        self._items.pop(position, None)
        if result is not None:
            self._add(result)

    def _add(self, result: vision_pb2.Result) -> None:
        self._results.append(result)
        self._changed.set()

    async def _answer(self, item_id: str, item: vision_pb2.Item | ItemTooLargeError) -> None:
        if self._is_traced and (parent := getattr(item, "traceparent", "") or self._trace):
            self._trace = ""
            with traced_run(self._task.message.model, parent) as trace:
                result = await self._result(item_id, item, trace.ran)
                if result.HasField("error"):
                    trace.error = code_pb2.Code.Name(result.error.code)
        else:
            result = await self._result(item_id, item)
        self._add(result)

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
            return await in_thread(read, self._readers)
        if which is None:
            raise InvalidArgumentError("media has neither data nor uri")
        if which == "segment":
            raise InvalidArgumentError("a segment of a video for a task without 'video'")
        if len(media.data) > limit:
            raise item_too_large(len(media.data), limit)
        return media.data

    async def _write_results(self) -> None:
        """Write the results that are ready, several in a message where the client takes that."""
        response = self._task.kind.response
        if self._takes_batches:
            messages = pack(response, self._ready())
        else:
            messages = (message for result in self._ready() for message in cut(response, result))
        for message in messages:
            await self._context.write(message)
            for _ in range(completed(message)):
                self._open_count -= 1
                self._slots.release()

    def _ready(self) -> Iterator[vision_pb2.Result]:
        """Take the results that are ready out one by one, also those that become ready meanwhile."""
        while self._results:
            yield self._results.popleft()


def _dropped() -> CancelledError:
    return CancelledError("dropped before it ran")
