"""Lets the models of a job share the download of each item's files."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeVar

from zoofleet._storage.steps import Steps
from zoofleet.worker.api.downloads import DownloadQueue, Downloads
from zoofleet.worker.api.kept_files import KeptFiles

__all__ = ["SharedDownloads", "SharingQueue"]

_Item = TypeVar("_Item")
_Outcome = list[bytes] | Exception


class SharedDownloads:
    """The downloads of a worker that further items can use.

    Attributes:
        downloads: the worker's threads, budget and limits.
        joinable: the downloads that are running or whose bytes are still in memory, by key.
        kept: the files that have left memory before all of their job's models had them.
    """

    def __init__(self, downloads: Downloads) -> None:
        self.downloads = downloads
        self.joinable: dict[Hashable, _Download] = {}
        self.kept = KeptFiles(downloads.budget)


class _Download:
    """The download of one item's files, for one or more models.

    Attributes:
        key: identifies the files; None if they are not shared.
        queue: the queue that runs it, which is that of its first item. It continues if that item is cancelled.
        steps_of: returns the steps that download the files, given the maximum bytes of a file.
        uses: the number of models that need the files.
        joined: the number of items that have asked for them.
        users: the queue of each of those items that has not ended.
        untaken: the users that have not entered the pipeline.
        media: the files, from their arrival until no user is untaken.
    """

    __slots__ = ("is_stalled", "joined", "key", "media", "queue", "steps_of", "untaken", "users", "uses")

    def __init__(
        self, key: Hashable, uses: int, queue: DownloadQueue[_Download], steps_of: Callable[[int], Steps[list[bytes]]]
    ) -> None:
        self.key = key
        self.queue = queue
        self.steps_of = steps_of
        self.uses = uses
        self.joined = 0
        self.users: dict[Any, SharingQueue[Any]] = {}
        self.untaken: set[Any] = set()
        self.media: list[bytes] | None = None
        self.is_stalled = False


class SharingQueue(Generic[_Item]):
    """A `DownloadQueue` whose items join the downloads of other queues, or get their files from disk.

    Args:
        shared: the worker's downloads.
        sharing_of: returns the key of an item's files, and the number of models that need them. The key is None if the
            files are not to be shared.
        steps_of, on_arrival, on_stall, max_stalled, timeout: as for `DownloadQueue`.
    """

    def __init__(
        self,
        shared: SharedDownloads,
        sharing_of: Callable[[_Item], tuple[Hashable, int]],
        steps_of: Callable[[_Item, int], Steps[list[bytes]]],
        on_arrival: Callable[[Sequence[tuple[_Item, _Outcome]]], None],
        on_stall: Callable[[_Item], None],
        max_stalled: int,
        timeout: float | None,
    ) -> None:
        self._shared = shared
        self._sharing_of = sharing_of
        self._steps_of = steps_of
        self._on_arrival = on_arrival
        self._on_stall = on_stall
        self._timeout = timeout
        self._queue = DownloadQueue(shared.downloads, self._steps, self._deliver, self._stall, max_stalled, timeout)
        self._downloads: dict[_Item, _Download] = {}

    @property
    def unstarted_count(self) -> int:
        """The number of this queue's own downloads that are waiting for bandwidth or memory."""
        return self._queue.unstarted_count

    @property
    def progressing_count(self) -> int:
        """The number of this queue's own downloads that are running and have not stalled."""
        return self._queue.progressing_count

    def add(self, items: Iterable[_Item]) -> None:
        """Get the files of items. The caller must eventually pass each item to `end`."""
        joinable, new, arrived = self._shared.joinable, [], []
        for item in items:
            key, uses = self._sharing_of(item)
            if key is not None:
                key = key, self._timeout  # another queue's timeout must not fail this item
            if (download := joinable.get(key)) is None:
                new.append(download := _Download(key, uses, self._queue, partial(self._steps_of, item)))
                if key is not None:
                    joinable[key] = download
            self._downloads[item] = download
            download.joined += 1
            download.users[item] = self
            download.untaken.add(item)
            if download.media is not None:
                arrived.append((item, download.media))
            elif download.is_stalled:
                self._on_stall(item)
        self._queue.add(new)
        self._on_arrival(arrived)

    def is_large(self, item: _Item) -> bool:
        """Return whether an item's download holds or awaits one of the slots for large files."""
        return (download := self._downloads.get(item)) is not None and download.queue.is_large(download)

    def take(self, items: Iterable[_Item]) -> None:
        """Note that items have entered the pipeline. A download's share of the budget is freed with its last item."""
        taken: dict[DownloadQueue[_Download], list[_Download]] = defaultdict(list)
        for item in items:
            if self._release(download := self._downloads[item], item):
                taken[download.queue].append(download)
        for queue, downloads in taken.items():
            queue.take(downloads)

    def abandon(self, item: _Item) -> None:
        """Fail an item, and those that share its download, with `SLOW_FETCH` if the download is running."""
        if (download := self._downloads.get(item)) is not None:
            download.queue.abandon(download)

    def end(self, item: _Item) -> None:
        """Release an item's files. Their download is cancelled if no other item waits for it."""
        if (download := self._downloads.pop(item, None)) is None:
            return
        del download.users[item]
        is_last = item in download.untaken and self._release(download, item)
        if not download.users:
            download.queue.end(download)
        elif is_last:
            download.queue.take([download])

    def _release(self, download: _Download, item: _Item) -> bool:
        """Note that an item no longer needs a download's bytes. If it is the last, drop them and return True."""
        download.untaken.remove(item)
        if download.untaken:
            return False
        uses = download.uses - download.joined
        if download.media is not None and uses > 0 and not download.queue.is_large(download):
            self._shared.kept.put(download.key, download.media, uses)
        download.media = None
        self._stop_sharing(download)
        return True

    def _stop_sharing(self, download: _Download) -> None:
        if self._shared.joinable.get(download.key) is download:
            del self._shared.joinable[download.key]

    def _steps(self, download: _Download, max_bytes: int) -> Steps[list[bytes]]:
        if download.key is None or (kept := self._shared.kept.pop(download.key)) is None:
            return download.steps_of(max_bytes)
        reading, download.uses = kept
        return _kept_or_downloaded(reading, download.steps_of(max_bytes))

    def _deliver(self, arrived: Sequence[tuple[_Download, _Outcome]]) -> None:
        by_queue: dict[SharingQueue[Any], list[tuple[Any, _Outcome]]] = defaultdict(list)
        for download, outcome in arrived:
            if isinstance(outcome, Exception):
                self._stop_sharing(download)
            else:
                download.media = outcome
            for item, queue in download.users.items():
                by_queue[queue].append((item, outcome))
        for queue, items in by_queue.items():
            queue._on_arrival(items)

    def _stall(self, download: _Download) -> None:
        download.is_stalled = True
        for item, queue in download.users.items():
            queue._on_stall(item)


def _kept_or_downloaded(reading: Future[list[bytes]], download: Steps[list[bytes]]) -> Steps[list[bytes]]:
    with suppress(OSError):  # such as a full disk
        media: list[bytes] = yield reading.result
        return media
    return (yield from download)
