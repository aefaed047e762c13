"""Reads a job's manifest off the event loop, a run of items at a time, and goes on where another scheduler stopped."""

from __future__ import annotations

import asyncio
import hashlib
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, TypeVar

from zoofleet._serving.faults import fault
from zoofleet._serving.storage.storage import Storage
from zoofleet._serving.storage.uris import shown
from zoofleet.errors import DataLossError, DeadlineExceededError, UnavailableError, ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.formats import is_listing
from zoofleet.scheduler.manifests.source import ManifestItem, read_manifest
from zoofleet.scheduler.queue.records import JobRecord, StagedItem
from zoofleet.v1 import vision_pb2

_T = TypeVar("_T")

_CHECK_SECONDS: Final = 0.5
"""How long a client waits for its manifest to be opened. What takes longer shows while the job runs."""

_PASSED_SECONDS: Final = 1e-4
"""Most seconds that it takes to pass over an item that the job has already, which is ten times what it should."""

PAGE_BYTES: Final = 4 * 1024 * 1024
"""Bytes of items after which no further one is read at once."""


async def check_manifest(storage: Storage, uri: str) -> None:
    """Look whether a manifest can be read, as far as that shows at once.

    Raises:
        InvalidArgumentError: the URI is malformed.
        PermissionDeniedError: no prefix allows the URI, or the file may not be read.
        NotFoundError: there is no such file.
    """
    storage.check(uri)
    with suppress(TimeoutError, UnavailableError):
        async with asyncio.timeout(_CHECK_SECONDS):
            await in_thread(lambda: next(read_manifest(storage, uri, 0), None))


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
        self._storage = storage
        self._manifest_uri = job.spec.manifest_uri
        self._tail = job.tail
        self._last = job.last
        self._max_item_bytes = config.max_item_bytes
        self._timeout = config.load_timeout
        self._reading = reading
        self._items: Iterator[ManifestItem] | None = None

    async def read(self, most: int) -> None:
        """Read on until the page has `most` items or some MiB, or the manifest ends.

        Raises:
            DataLossError: the manifest is not the one that the job's items came from.
            DeadlineExceededError: the storage hangs. The reader is of no use any more, since its thread may go on.
            ZoofleetError: the manifest cannot be read. The next call tries again.
        """
        timeout = self._timeout if self._items else self._timeout + _PASSED_SECONDS * self.first
        async with self._reading:
            try:
                async with asyncio.timeout(timeout):
                    await in_thread(lambda: self._read(most))
            except TimeoutError:
                raise DeadlineExceededError(f"{self.uri} was not read within {timeout:g} s") from None

    def drop(self, count: int) -> None:
        """Take items off the page that the job has now."""
        if count:
            last = self.page[count - 1]
            self._tail, self._last = digest(last), last.item_id
            del self.page[:count]
            self.first += count

    def rest(self) -> None:
        """Close the manifest until it is read on. Files and connections are scarce, and jobs may wait for days."""
        self._items = None

    def _read(self, most: int) -> None:
        size = sum(len(item.data) for item in self.page)
        try:
            if self._items is None:
                self._items = self._open()
            while len(self.page) < most and size < PAGE_BYTES:
                entry = next(self._items, None)
                if entry is None:
                    self.is_complete = True
                    return
                self.page.append(StagedItem.of(entry.item_id, entry.item, self._max_item_bytes))
                size += len(self.page[-1].data)
        except Exception as error:
            self._items = None
            if self.page:
                return  # these first; the next attempt will tell what is wrong
            if not isinstance(error, ZoofleetError):
                raise fault(f"reading the manifest at {self.uri}") from None
            if self.uri in str(error):
                raise
            raise type(error)(f"{self.uri}: {error}") from None

    def _open(self) -> Iterator[ManifestItem]:
        """Return the items after those that the job has and the page."""
        start = self.first + len(self.page)
        if not start:
            return read_manifest(self._storage, self._manifest_uri, 0)
        name, tail = (self.page[-1].item_id, digest(self.page[-1])) if self.page else (self._last, self._tail)
        # The id of a file in a folder is its URI, unless that is too long.
        file = vision_pb2.Item(media=[vision_pb2.Media(uri=name)])
        if is_listing(self._manifest_uri) and digest(StagedItem.of(name, file, self._max_item_bytes)) == tail:
            return read_manifest(self._storage, self._manifest_uri, start, name)
        items = read_manifest(self._storage, self._manifest_uri, start - 1)
        last = next(items, None)
        if last is None or digest(StagedItem.of(last.item_id, last.item, self._max_item_bytes)) != tail:
            raise DataLossError(f"{self.uri} has changed: item {start - 1} is not the one that was read")
        return items


def digest(item: StagedItem) -> str:
    """Return what `lua/manifests/extend.lua` notes of a job's last item."""
    return hashlib.sha1(item.item_id.encode() + item.data + item.status, usedforsecurity=False).hexdigest()


async def in_thread(work: Callable[[], _T]) -> _T:
    """Run blocking work in a thread of its own, which keeps neither other work nor the end of the process waiting."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[_T] = loop.create_future()

    def settle(result: _T | None, error: Exception | None) -> None:
        if done.cancelled():
            return
        if error is None:
            done.set_result(result)  # type: ignore[arg-type]  # it is None only where the work returns that
        else:
            done.set_exception(error)

    def run() -> None:
        try:
            outcome: tuple[_T | None, Exception | None] = (work(), None)
        except Exception as error:  # noqa: BLE001 - the caller's to handle
            outcome = (None, error)
        with suppress(RuntimeError):  # the loop has ended meanwhile
            loop.call_soon_threadsafe(settle, *outcome)

    threading.Thread(target=run, name="manifest", daemon=True).start()
    return await done
