"""Reads a job's manifest off the event loop, a run of items at a time, and goes on where another scheduler stopped."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import json
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

from zoofleet._formats.done_items import done_count
from zoofleet._serving.faults import fault
from zoofleet._serving.storage.calls import Call, in_thread, progress
from zoofleet._serving.storage.storage import Storage
from zoofleet._serving.storage.uris import shown
from zoofleet.errors import DataLossError, DeadlineExceededError, UnavailableError, ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.formats import is_listing
from zoofleet.scheduler.manifests.formats.parquet import EmbeddedImagesError
from zoofleet.scheduler.manifests.listing import Listing
from zoofleet.scheduler.manifests.selection import Selection
from zoofleet.scheduler.manifests.shards import is_shard, is_tar
from zoofleet.scheduler.manifests.source import ManifestItem, read_manifest
from zoofleet.scheduler.queue.records import JobRecord, StagedItem
from zoofleet.v1 import vision_pb2

_CHECK_SECONDS: Final = 0.5
"""How long a client waits for its manifest to be opened. What takes longer shows while the job runs."""

_CHECKED_FILES: Final = 8

_FORWARD_SECONDS: Final = 0.5
"""How long items that have been read wait for the rest of their page."""

PAGE_BYTES: Final = 4 * 1024 * 1024
"""Bytes of items after which no further one is read at once."""


async def check_manifest(storage: Storage, uri: str) -> bool:
    """Look whether a manifest can be read, as far as that shows at once, and return whether it seems to have shards.

    Raises:
        InvalidArgumentError: the URI is malformed.
        PermissionDeniedError: no prefix allows the URI, or the file may not be read.
        NotFoundError: there is no such file.
    """
    storage.check(uri)

    def look() -> bool:
        if is_listing(uri):
            return any(map(is_shard, islice(storage.list(uri), _CHECKED_FILES)))
        if is_tar(uri):
            storage.open(uri).close()
            return True
        next(read_manifest(storage, uri, 0), None)
        return False

    with suppress(TimeoutError, UnavailableError, EmbeddedImagesError):
        async with asyncio.timeout(_CHECK_SECONDS):
            return await in_thread(look)
    return is_shard(uri)


class ManifestReader:
    """Reads the items that a job does not have yet.

    Args:
        storage: the files that manifests may be.
        job: the job as it stands.
        config: the scheduler's limits and times.
        reading: held while the manifest is read.
    """

    def __init__(self, storage: Storage, job: JobRecord, config: SchedulerConfig, reading: asyncio.Semaphore) -> None:
        self.uri = shown(job.spec.manifest_uri)
        """The manifest's URI, as messages show it."""
        self.first = job.items
        """The index of the first item that the job does not have."""
        self.page: list[StagedItem] = []
        """The items from there on that have been read."""
        self.is_complete = False
        """Whether the manifest ends with them."""
        # Older schedulers take every file and count none. A job that one of them began must keep its items' positions.
        is_filtered = is_listing(job.spec.manifest_uri) and bool(job.skipped or not job.items)
        is_filtered |= bool(job.cursor) or (is_tar(job.spec.manifest_uri) and not job.items)
        self._new_listing = functools.partial(Listing, storage, job.spec, config.max_item_bytes)
        self.listing = self._new_listing() if is_filtered else None
        """Selects the items of a folder, pattern or shard; None for lists."""
        self.cursor = job.cursor
        """The cursor of the job's last item; empty unless that is a member of a shard."""
        self._selection = Selection(storage, job.spec, config)
        self._skipped = job.skipped
        self._storage = storage
        self._manifest_uri = job.spec.manifest_uri
        self._tail = job.tail
        self._last = job.last
        self._max_item_bytes = config.max_item_bytes
        self._timeout = config.load_timeout
        self._reading = reading
        self._items: Iterator[ManifestItem] | None = None
        self._batch: _Batch | None = None

    @property
    def skipped(self) -> str:
        """`Job.skipped` as JSON, once the manifest is complete; it may be empty if nothing was skipped."""
        return self._selection.with_done(self.listing.total if self.listing else "")

    async def read(self, most: int) -> None:
        """Read until the page has `most` items or some MiB, or the manifest ends.

        If the storage is slow, return with the items so far; reading continues in the background until `rest`.

        Raises:
            DataLossError: the manifest is not the one that the job's items came from.
            DeadlineExceededError: the storage has been silent for `load_timeout`.
            ZoofleetError: the manifest cannot be read. The next call tries again.
        """
        async with self._reading:
            if self._batch is None:
                if self._items is None:
                    last = (self.page[-1].item_id, digest(self.page[-1])) if self.page else (self._last, self._tail)
                    skipped = self.page[-1].skipped if self.page else self._skipped
                    cursor = self.page[-1].cursor if self.page else self.cursor
                    start = self.first + len(self.page) + done_count(json.loads(skipped or "{}"))
                    self._items = self._selection.select(self._after(start, *last, skipped, cursor), skipped)
                room = PAGE_BYTES - sum(len(item.data) for item in self.page)
                self._batch = _Batch(functools.partial(self._next, self._items), most - len(self.page), room)
            batch = self._batch
            while True:
                done, _ = await asyncio.wait([batch.ended], timeout=_FORWARD_SECONDS)
                while batch.items:
                    self.page.append(batch.items.popleft())
                if done:
                    break
                if self.page:
                    return
                if batch.call.idle_seconds > self._timeout:
                    self.rest()
                    raise DeadlineExceededError(f"{self.uri}: no response for {self._timeout:g} s (--load-timeout)")
        self._batch = None
        try:
            self.is_complete = batch.ended.result()
        except ZoofleetError:
            self._items = None
            if not self.page:  # otherwise these go first, and the next attempt reports the error
                raise

    def drop(self, count: int) -> None:
        """Take items off the page that the job has now."""
        if count:
            last = self.page[count - 1]
            self._tail, self._last, self._skipped = digest(last), last.item_id, last.skipped
            self.cursor = last.cursor
            del self.page[:count]
            self.first += count

    def rest(self) -> None:
        """Close the manifest until it is read on. Files and connections are scarce, and jobs may wait for days."""
        if self._batch is not None:
            self._batch.call.stop()
            self._batch.ended.cancel()
        self._items = self._batch = None

    def _next(self, items: Iterator[ManifestItem]) -> StagedItem | None:
        try:
            if (entry := next(items, None)) is None:
                return None
            item = StagedItem.of(entry.item_id, entry.item, self._max_item_bytes)
            return replace(item, skipped=entry.skipped, cursor=entry.cursor) if entry.skipped else item
        except ZoofleetError as error:
            if self.uri in str(error):
                raise
            raise type(error)(f"{self.uri}: {error}") from None
        except Exception:  # noqa: BLE001 - logged as a fault
            raise fault(f"reading the manifest at {self.uri}") from None

    def _open(self, start: int, after: str = "", skipped: str = "") -> Iterator[ManifestItem]:
        if self.listing is not None:
            yield from self.listing.items(start, after, skipped)
        elif after:
            yield from read_manifest(self._storage, self._manifest_uri, start, after)
        else:
            try:
                yield from read_manifest(self._storage, self._manifest_uri, start)
            except EmbeddedImagesError:
                if self.first:  # an older scheduler has begun to read the file's column of URIs
                    raise DataLossError(f"{self.uri} is now read as a shard; submit the job again") from None
                self.listing = self._new_listing()
                yield from self.listing.members()

    def _after(self, start: int, name: str, tail: str, skipped: str, cursor: str) -> Iterator[ManifestItem]:
        """Yield the items after the first `start`, the last of which has this id, digest, counts and cursor."""
        if not start:
            yield from self._open(0)
            return
        # The id of a file in a folder is its URI, unless that is too long.
        file = vision_pb2.Item(media=[vision_pb2.Media(uri=name)])
        if is_listing(self._manifest_uri) and digest(StagedItem.of(name, file, self._max_item_bytes)) == tail:
            yield from self._open(start, name, skipped)
            return
        items = self.listing.members(cursor, skipped) if cursor and self.listing else self._open(start - 1)
        last = next(items, None)
        # An invalid line is compared by its id, since the wording of its error may differ between versions.
        is_same = last is not None and (
            last.item_id == name
            if isinstance(last.item, ZoofleetError) and (cursor or name.startswith("line "))
            else digest(StagedItem.of(last.item_id, last.item, self._max_item_bytes)) == tail
        )
        if not is_same:
            raise DataLossError(f"{self.uri} has changed since the job started: item {start - 1} is different")
        yield from items


class _Batch:
    """Reads up to `most` items or `max_bytes` in a thread. `ended` tells whether the manifest ends with them."""

    def __init__(self, read: Callable[[], StagedItem | None], most: int, max_bytes: int) -> None:
        self.items: deque[StagedItem] = deque()
        self.call = Call()
        self.ended = asyncio.wrap_future(self.call.start(lambda: self._fill(read, most, max_bytes)))

    def _fill(self, read: Callable[[], StagedItem | None], most: int, max_bytes: int) -> bool:
        while most > 0 and max_bytes > 0:
            if (item := read()) is None:
                return True
            self.items.append(item)
            most, max_bytes = most - 1, max_bytes - len(item.data)
            progress()
        return False


def digest(item: StagedItem) -> str:
    """Return what `lua/manifests/extend.lua` notes of a job's last item."""
    return hashlib.sha1(item.item_id.encode() + item.content + item.status, usedforsecurity=False).hexdigest()
