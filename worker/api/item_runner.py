"""Runs the items of one task: fetches their files, and passes them through the pipeline."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Final, TypeAlias

from google.rpc import code_pb2

from zoofleet._serving.faults import fault
from zoofleet._storage.calls import in_thread
from zoofleet._values.outcomes.batch import Outcomes
from zoofleet._values.results import Outcome
from zoofleet._values.tasks import Precision
from zoofleet._wire.deadlines import deadline_of
from zoofleet._wire.kinds import TaskKind
from zoofleet._wire.limits import MAX_ITEM_ID_BYTES, item_too_large
from zoofleet._wire.splice import string_field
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
from zoofleet.worker.api.file_runs import read_files
from zoofleet.worker.api.item_trace import traced_run
from zoofleet.worker.api.job_files import JobFiles
from zoofleet.worker.api.outbox import Outbox
from zoofleet.worker.api.video_segment import Segments, SendFile
from zoofleet.worker.api.vision_task import VisionTask
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.engine.fair_queue import Entry, is_late
from zoofleet.worker.engine.items import EncodedItem
from zoofleet.worker.engine.pipeline import Pipeline
from zoofleet.worker.engine.work import Spec, Work

__all__ = ["LARGE_FILE_ITEMS", "SLOW_FETCH", "Given", "ItemRunner"]

Given: TypeAlias = vision_pb2.Item | bytes | ItemTooLargeError
"""An item, the bytes of its only image, or the error that is its result."""

_STREAM_BYTES: Final = 512 * 1024 * 1024
_ASSUMED_BYTES: Final = 5 * 1024 * 1024
_AVERAGED_ITEMS: Final = 32
"""A file's size is unknown until it is read, so the average of recent ones limits the bytes that a stream holds."""

_ITEM_ID: Final = vision_pb2.Result.ITEM_ID_FIELD_NUMBER

_GATHER_SECONDS: Final = 0.01
"""Maximum time for which a downloaded bulk item waits for others to make a run with."""

_LARGE_FILE_BYTES: Final = 32 * 1024 * 1024
LARGE_FILE_ITEMS: Final = 4
"""Maximum items with files above `_LARGE_FILE_BYTES` that a worker has fetched and not yet answered. Senders bound
the bytes that they send, but not those of the files that their URIs name."""


SLOW_FETCH: Final = "the file was not fetched in time"
"""The message of an item's error after its runner's `fetch_timeout`."""


class _Pending(Work):
    """An item from when it has a slot until its result is reported."""

    __slots__ = ("given", "item_id", "position", "runner", "task")

    def __init__(self, runner: ItemRunner, spec: Spec, position: int, item_id: str, given: Given) -> None:
        super().__init__(spec)
        self.runner = runner
        self.position = position
        self.item_id = item_id
        self.given = given
        self.task: asyncio.Task[None] | None = None

    def encode(self, outcome: Outcome | ZoofleetError, precision: Precision) -> vision_pb2.Result:
        return self.runner._task.result(self.item_id, self.start, outcome, precision)

    def end(self, answer: Any) -> None:
        self.runner._end(self, answer)


class ItemRunner:
    """Has items worked on, and reports each result when it is ready.

    Items with bytes or local files enter the pipeline in runs. A task downloads, cuts or rejects any other.

    Args:
        config: the worker's settings, for its limits.
        readers: the threads that read files.
        large_files: the worker's `LARGE_FILE_ITEMS` slots.
        pipeline: does the work; items of all streams share it.
        segments: does it for items that are segments of videos.
        files_of: returns what an item may read.
        task: what to do with each item.
        on_result: called once with each item's position and result, unless the runner is closed first.
        fetch_timeout: the seconds that a file may take; None for the storage's own limits.
        as_rows: whether a result from a batch is its `ResultBatch` with a row number. Otherwise it is serialized.
            Other results are messages.
        outbox: takes the attachments of segments.
    """

    def __init__(
        self,
        config: WorkerConfig,
        readers: Executor,
        large_files: asyncio.Semaphore,
        pipeline: Pipeline,
        segments: Segments,
        files_of: Callable[[vision_pb2.Item], JobFiles],
        task: VisionTask,
        on_result: Callable[[int, Any], None],
        fetch_timeout: float | None = None,
        *,
        as_rows: bool = False,
        outbox: Outbox | None = None,
    ) -> None:
        self._outbox = outbox
        self._config = config
        self._readers = readers
        self._large_files = large_files
        self._pipeline = pipeline
        self._segments = segments
        self._files_of = files_of
        self._task = task
        self._on_result = on_result
        self._fetch_timeout = fetch_timeout
        self._as_rows = as_rows
        encode_batch = None if task.has_png_masks else self._encode_batch
        self._spec = Spec(task.model, task.options, task.precision, task.bulk, encode_batch=encode_batch)
        self._media_count = task.kind.media_count
        self._takes_runs = task.subimages is None and not task.message.HasField("video")
        # A range holds the encoded label maps of a whole part anyway, and images of mixed sizes need many to batch.
        is_large = not self._takes_runs or (task.has_large_results and not (as_rows and task.kind is TaskKind.SEGMENT))
        self.stream_items = config.resolved_stream_items(large_results=is_large)
        """The maximum items that the caller should have in flight."""
        self.run_items = config.resolved_run_items(large_results=is_large) if task.bulk else 1
        """How many of them it should start together."""
        self._items: dict[int, _Pending] = {}
        """The items that hold a slot, by their positions."""
        self._unwanted: set[int] = set()
        """The positions of items that were cancelled before they had a slot."""
        self.started_count = 0
        """The items that have had a slot."""
        self._item_bytes: float = _ASSUMED_BYTES
        """The recent average size of an item's media."""
        self._has_ended = asyncio.Event()
        self._reads: set[asyncio.Task[None]] = set()
        self._downloaded: list[tuple[_Pending, EncodedItem]] = []
        self._is_traced = is_traced()
        self._trace = trace_of()
        """The context of the call's trace, until the first item has taken it: that one's stages stand for all."""

    async def start(self, items: Sequence[tuple[str, Given]]) -> None:
        """Start items, given with their ids, as slots become free. Their positions count up from 0."""
        while items:
            while len(self._items) * self._item_bytes > _STREAM_BYTES:
                self._has_ended.clear()
                await self._has_ended.wait()
            count = await self._pipeline.slots.take(min(len(items), self.run_items), bulk=self._task.bulk)
            run = [_Pending(self, self._spec, at, *each) for at, each in enumerate(items[:count], self.started_count)]
            items, self.started_count = items[count:], self.started_count + count
            self._start_run(run)

    def cancel(self, position: int) -> None:
        """Drop an item unless it runs already, even if it has not arrived yet. Its result is then CANCELLED."""
        if (pending := self._items.get(position)) is not None:
            self._drop(pending)
            self._on_result(position, self._task.failed(pending.item_id, CancelledError("dropped before it ran")))
        elif 0 <= position - self.started_count < self._config.resolved_inflight_items():
            self._unwanted.add(position)  # senders have no more than that on the way

    def close(self) -> None:
        """Drop all items that have not begun to run."""
        for pending in list(self._items.values()):
            self._drop(pending)
        for read in self._reads:
            read.cancel()

    def _drop(self, pending: _Pending) -> None:
        self._release(pending)
        pending.cancel()
        if pending.task is not None:
            pending.task.cancel()

    def _end(self, pending: _Pending, result: Any) -> None:
        if not pending.cancelled:
            self._release(pending)
            self._on_result(pending.position, result)

    def _release(self, pending: _Pending) -> None:
        del self._items[pending.position]
        self._pipeline.slots.release(bulk=self._task.bulk)
        self._has_ended.set()

    def _start_run(self, run: Sequence[_Pending]) -> None:
        ready: list[tuple[_Pending, EncodedItem]] = []
        unread: list[tuple[_Pending, JobFiles, list[str], list[str]]] = []
        self._items.update({pending.position: pending for pending in run})
        for pending in run:
            item = pending.given
            if isinstance(item, vision_pb2.Item) and item.waiting_count:
                self._pipeline.waiting[self._task.model] = item.waiting_count
            if pending.position in self._unwanted:
                self._unwanted.remove(pending.position)
                self.cancel(pending.position)
            elif isinstance(item, ItemTooLargeError) or not self._is_plain(pending.item_id, item):
                self._start_task(pending)
            elif not isinstance(item, bytes) and (uris := _local_uris(item)):
                files = self._files_of(item)
                unread.append((pending, files, uris, files.versions(item)))
            elif (encoded := self._inline(item)) is not None:
                ready.append((pending, encoded))
            else:
                self._start_task(pending)
        self._post(ready)
        if unread:
            limit = min(self._config.max_item_bytes, _LARGE_FILE_BYTES)
            self._reads.add(read := asyncio.create_task(read_files(unread, limit, self._readers, self._post)))
            read.add_done_callback(self._reads.discard)

    def _is_plain(self, item_id: str, item: vision_pb2.Item | bytes) -> bool:
        """Return False if an item may have to be cut, traced or rejected."""
        if not self._takes_runs or (self._is_traced and (self._trace or getattr(item, "traceparent", ""))):
            return False
        if isinstance(item, bytes):
            return self._media_count == 1
        is_valid = len(item.media) == self._media_count and len(item_id.encode()) <= MAX_ITEM_ID_BYTES
        return is_valid and not item.HasField("deadline")

    def _inline(self, item: vision_pb2.Item | bytes) -> EncodedItem | None:
        media = [item] if isinstance(item, bytes) else [each.data for each in item.media]
        return EncodedItem(media) if all(media) and max(map(len, media)) <= self._config.max_item_bytes else None

    def _post(self, run: Sequence[tuple[_Pending, EncodedItem | None]]) -> None:
        """Pass items to the pipeline. A task takes each that lacks its bytes, or all if the model must be loaded."""
        ready = [(pending, encoded) for pending, encoded in run if encoded is not None and not pending.cancelled]
        for _, item in ready:
            self._item_bytes += (sum(map(len, item.media)) - self._item_bytes) / _AVERAGED_ITEMS
        is_posted = bool(ready) and self._pipeline.post(ready)
        for pending, encoded in run:
            if not pending.cancelled and (encoded is None or not is_posted):
                self._start_task(pending, may_join_run=False)

    def _post_downloaded(self) -> None:
        run, self._downloaded = self._downloaded, []
        self._post(run)

    def _join_run(self, pending: _Pending, encoded: EncodedItem) -> None:
        self._downloaded.append((pending, encoded))
        if len(self._downloaded) >= self.run_items:
            self._post_downloaded()
        elif len(self._downloaded) == 1:
            asyncio.get_running_loop().call_later(_GATHER_SECONDS, self._post_downloaded)

    def _encode_batch(self, works: Sequence[_Pending], outcomes: Outcomes) -> Sequence[Any]:
        batch = self._task.results(works, outcomes)
        if self._as_rows:
            return [(batch, row) for row in range(len(works))]
        results = zip(works, batch.serialized(), strict=True)
        return [string_field(_ITEM_ID, work.item_id) + result for work, result in results]

    def _start_task(self, pending: _Pending, *, may_join_run: bool = True) -> None:
        pending.task = asyncio.create_task(self._answer(pending, may_join_run and self._takes_runs))

    async def _answer(self, pending: _Pending, may_join_run: bool) -> None:
        if self._is_traced and (parent := getattr(pending.given, "traceparent", "") or self._trace):
            self._trace = ""
            with traced_run(self._task.message.model, parent) as trace:
                result = await self._result(pending, observe=trace.ran)
                if result is not None and result.HasField("error"):
                    trace.error = code_pb2.Code.Name(result.error.code)
        else:
            result = await self._result(pending, may_join_run=may_join_run)
        if result is not None:
            self._end(pending, result)

    async def _result(
        self, pending: _Pending, *, may_join_run: bool = False, observe: Callable[[Entry, float], object] | None = None
    ) -> vision_pb2.Result | None:
        """Return an item's result, or None once it has joined a run."""
        item_id, item = pending.item_id, pending.given
        if isinstance(item, bytes):
            item = vision_pb2.Item(media=[vision_pb2.Media(data=item)])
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
                return await self._segments.run(self._task, item_id, item, deadline, self._sender(pending, item))
            async with self._fetched(item) as encoded:
                if may_join_run and sum(map(len, encoded.media)) <= _LARGE_FILE_BYTES:
                    pending.spec = self._spec if deadline is None else replace(self._spec, deadline=deadline)
                    self._join_run(pending, encoded)
                    return None
                return await self._task.run(self._pipeline, item_id, encoded, deadline, observe)
        except ZoofleetError as error:
            failure = error
        except Exception:  # noqa: BLE001 - one item must not end the others
            failure = fault("an item")
        self._pipeline.count_error(failure)
        return self._task.failed(item_id, failure)

    def _sender(self, pending: _Pending, item: vision_pb2.Item) -> SendFile | None:
        if self._outbox is None or not item.attachment_prefix:
            return None
        prefix = f"{item.attachment_prefix}-{pending.position}"
        return functools.partial(self._outbox.send_file, lambda frame: f"{prefix}-{frame.item_id}")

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
        files = self._files_of(item)
        wanted = zip(item.media, files.versions(item), strict=True)
        return EncodedItem([await self._bytes_of(files, media, version, max_file_bytes) for media, version in wanted])

    async def _bytes_of(self, files: JobFiles, media: vision_pb2.Media, version: str, max_file_bytes: int) -> bytes:
        limit = self._config.max_item_bytes
        which = media.WhichOneof("source")
        if which == "uri":
            read = functools.partial(files.read, media.uri, version, max_file_bytes)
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


def _local_uris(item: vision_pb2.Item) -> list[str]:
    """Return an item's URIs if all of its media are local files."""
    uris = [uri for media in item.media if (uri := media.uri).startswith("file:")]
    return uris if len(uris) == len(item.media) else []
