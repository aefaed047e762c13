"""Downloads the files of items ahead of the pipeline, so that waiting for a source holds none of its slots."""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final, Generic, TypeVar

from zoofleet._storage.byte_budget import ByteBudget
from zoofleet._storage.downloader import Download, Downloader
from zoofleet._storage.steps import Steps
from zoofleet.errors import ItemTooLargeError, UnavailableError
from zoofleet.worker.config import WorkerConfig

__all__ = ["LARGE_FILE_BYTES", "LARGE_FILE_ITEMS", "SLOW_FETCH", "DownloadQueue", "Downloads"]

_Item = TypeVar("_Item")

LARGE_FILE_BYTES: Final = 32 * 1024 * 1024
LARGE_FILE_ITEMS: Final = 4
"""Maximum items held outside the download budget: those above `LARGE_FILE_BYTES`, or too large for what was left."""

SLOW_FETCH: Final = "the file was not fetched in time"
"""The error message of an item whose download was abandoned."""

_STALL_SECONDS: Final = 1.0
"""Seconds without progress after which a download is stalled, and no longer counts against the concurrency limits."""

_STALLED_PER_SLOT: Final = 4
"""Maximum stalled downloads per pipeline slot of the worker. Each one holds a connection."""

_TICK_SECONDS: Final = 0.25

_MIN_MOVING: Final = 32
"""Concurrent downloads that a queue may run in addition to the worker's recent pace; see `_PACE_SECONDS`."""
_PACE_SECONDS: Final = 2.0
"""Window in seconds over which the worker's pace, the number of finished downloads, is measured.

A queue runs that many downloads at once, plus `_MIN_MOVING`. This hides latency without splitting a slow link among so
many files that they all time out.
"""

_ASSUMED_BYTES: Final = 1024 * 1024
_AVERAGED_ITEMS: Final = 16

_START_SHARE: Final = 0.75
"""Fraction of the budget that all queues together may fill with average-sized downloads. The rest is for outliers."""
_QUEUE_SHARE: Final = 0.5
"""The same limit as `_START_SHARE`, for a single queue."""


class Downloads:
    """The threads, memory budget and limits that all download queues of a worker share.

    Attributes:
        budget: counts the downloaded bytes that have not entered the pipeline yet.
        large_files: a slot for each of the `LARGE_FILE_ITEMS`.
        stalled_left: how many more downloads may count as stalled.
    """

    def __init__(self, config: WorkerConfig) -> None:
        self._window = config.resolved_inflight_items()
        self.max_item_bytes = config.max_item_bytes
        self.budget = ByteBudget(config.max_download_bytes)
        self.large_files = asyncio.Semaphore(LARGE_FILE_ITEMS)
        self.stalled_left = _STALLED_PER_SLOT * self._window
        self._threads = ThreadPoolExecutor(2 * self._window, "fetch")
        self._downloader: Downloader | None = None
        self._pace, self._paced_at = 0.0, time.monotonic()

    @property
    def downloader(self) -> Downloader:
        """The download threads, which start on first use."""
        if self._downloader is None:
            self._downloader = Downloader(self._window, self._threads, partial(_report, asyncio.get_running_loop()))
        return self._downloader

    def pace(self, ended: int = 0) -> float:
        """Record `ended` finished downloads, and return a moving average of the number per `_PACE_SECONDS`."""
        now = time.monotonic()
        self._pace, self._paced_at = self._pace * math.exp((self._paced_at - now) / _PACE_SECONDS) + ended, now
        return self._pace

    def close(self) -> None:
        """Stop all downloads."""
        if self._downloader is not None:
            self._downloader.close()
        self._threads.shutdown(wait=False, cancel_futures=True)


class _Fetch(Download):
    """One attempt to download an item's files."""

    __slots__ = ("item", "queue")

    def __init__(self, queue: DownloadQueue[Any], item: object, steps: Steps[Any], budget: ByteBudget | None) -> None:
        super().__init__(steps, budget)
        self.queue = queue
        self.item = item


class DownloadQueue(Generic[_Item]):
    """The downloads of one stream or range, started in order. The caller must eventually pass each item to `end`.

    Args:
        shared: the worker's downloads.
        steps_of: returns the steps that read an item's media, given the maximum bytes of a file.
        on_arrival: called with items and their media or errors.
        on_stall: called once for an item whose download has stalled.
        max_stalled: the maximum downloads that count as stalled at once. `on_stall` is not called for further ones.
        timeout: seconds without progress after which a download is abandoned; None for the storage's own limits.
    """

    def __init__(
        self,
        shared: Downloads,
        steps_of: Callable[[_Item, int], Steps[list[bytes]]],
        on_arrival: Callable[[Sequence[tuple[_Item, list[bytes] | Exception]]], None],
        on_stall: Callable[[_Item], None],
        max_stalled: int,
        timeout: float | None,
    ) -> None:
        self._shared = shared
        self._steps_of = steps_of
        self._on_arrival = on_arrival
        self._on_stall = on_stall
        self._max_stalled = max_stalled
        self._timeout = math.inf if timeout is None else timeout
        self._unstarted: dict[_Item, None] = {}
        self._active: dict[_Item, _Fetch] = {}
        self._stalled: set[_Item] = set()
        self._large: dict[_Item, asyncio.Task[Any]] = {}
        """The items that wait for one of the `large_files` slots, or hold it once their task is done."""
        self._held: dict[_Item, int] = {}
        """The size in bytes of each downloaded item that has not been passed to `take` yet."""
        self._held_bytes = 0
        self._average_bytes: float = _ASSUMED_BYTES
        self._timer: asyncio.TimerHandle | None = None

    @property
    def unstarted_count(self) -> int:
        """The number of items whose downloads are waiting for bandwidth or memory."""
        return len(self._unstarted)

    @property
    def progressing_count(self) -> int:
        """The number of running downloads that have not stalled."""
        return len(self._active) - len(self._stalled)

    def add(self, items: Iterable[_Item]) -> None:
        """Download the files of items as soon as there is capacity."""
        self._unstarted.update(dict.fromkeys(items))
        self._start_next()

    def is_large(self, item: _Item) -> bool:
        """Return whether an item holds or awaits one of the slots for large files."""
        return item in self._large

    def take(self, items: Iterable[_Item]) -> None:
        """Note that items have entered the pipeline, which frees their share of the budget."""
        self._free(sum(self._held.pop(item, 0) for item in items))
        self._start_next()

    def abandon(self, item: _Item) -> None:
        """Fail an item with `SLOW_FETCH` if its download is running."""
        if item in self._active:
            self.end(item)
            self._on_arrival([(item, UnavailableError(SLOW_FETCH))])

    def end(self, item: _Item) -> None:
        """Cancel an item's download if it is running, and release its bytes and its large-file slot."""
        self._unstarted.pop(item, None)
        if item in self._active:
            self._shared.downloader.cancel(self._deactivate(item))
        if item in self._held:
            self._free(self._held.pop(item))
        if (waiting := self._large.pop(item, None)) is not None and not waiting.cancel():
            self._shared.large_files.release()

    def _start_next(self) -> None:
        if not self._unstarted:
            return
        if items := list(islice(self._unstarted, self._capacity())):
            limit = min(self._shared.max_item_bytes, LARGE_FILE_BYTES)
            for item in items:
                del self._unstarted[item]
            self._start(items, limit, self._shared.budget)
        self._keep_ticking()

    def _capacity(self) -> int:
        """Return how many downloads may start now. An idle queue may always start one, so that no queue starves."""
        budget, moving = self._shared.budget, self.progressing_count
        free = min(_START_SHARE * budget.limit - budget.used, _QUEUE_SHARE * budget.limit - self._held_bytes)
        allowed = min(_MIN_MOVING + self._shared.pace(), free / self._average_bytes)
        return max(int(allowed) - moving, not (moving or self._held))

    def _start(self, items: Sequence[_Item], max_bytes: int, budget: ByteBudget | None) -> None:
        fetches = [_Fetch(self, item, self._steps_of(item, max_bytes), budget) for item in items]
        self._active.update(zip(items, fetches, strict=True))
        self._shared.downloader.start(fetches)

    async def _start_large(self, item: _Item) -> None:
        await self._shared.large_files.acquire()
        self._start([item], self._shared.max_item_bytes, None)
        self._keep_ticking()

    def _receive(self, fetches: Sequence[_Fetch]) -> None:
        arrived, change = [], -sum(fetch.received for fetch in fetches)
        self._shared.pace(len(fetches))
        for fetch in fetches:
            item: Any = fetch.item
            if self._active.get(item) is not fetch:
                continue
            self._deactivate(item)
            if self._may_fit_as_large(fetch):
                self._large[item] = asyncio.create_task(self._start_large(item))
                continue
            if fetch.budget is not None and not isinstance(fetch.outcome, Exception):
                self._held[item] = size = sum(map(len, fetch.outcome))
                self._held_bytes, change = self._held_bytes + size, change + size
                self._average_bytes += (size + 1 - self._average_bytes) / _AVERAGED_ITEMS
            arrived.append((item, fetch.outcome))
        self._shared.budget.add(change)
        self._on_arrival(arrived)
        self._start_next()

    def _may_fit_as_large(self, fetch: _Fetch) -> bool:
        if fetch.budget is None or not isinstance(fetch.outcome, ItemTooLargeError):
            return False
        return fetch.is_over_budget or self._shared.max_item_bytes > LARGE_FILE_BYTES

    def _deactivate(self, item: _Item) -> _Fetch:
        if item in self._stalled:
            self._stalled.remove(item)
            self._shared.stalled_left += 1
        return self._active.pop(item)

    def _free(self, count: int) -> None:
        self._held_bytes -= count
        self._shared.budget.add(-count)

    def _keep_ticking(self) -> None:
        if self._timer is None and (self._active or self._unstarted):
            self._timer = asyncio.get_running_loop().call_later(_TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        """Detect stalled and timed-out downloads, and start new ones with any budget that other queues have freed."""
        self._timer, now = None, time.monotonic()
        for item, fetch in list(self._active.items()):
            if (idle := now - fetch.active_at) > self._timeout:
                self.abandon(item)
            elif idle > _STALL_SECONDS and item not in self._stalled and self._may_stall:
                self._stalled.add(item)
                self._shared.stalled_left -= 1
                self._on_stall(item)
        self._start_next()
        self._keep_ticking()

    @property
    def _may_stall(self) -> bool:
        return len(self._stalled) < self._max_stalled and self._shared.stalled_left > 0


def _report(loop: asyncio.AbstractEventLoop, ended: Sequence[Any]) -> None:
    """Pass finished downloads from a download thread to their queues in the event loop."""
    by_queue: dict[DownloadQueue[Any], list[_Fetch]] = defaultdict(list)
    for fetch in ended:
        by_queue[fetch.queue].append(fetch)
    with suppress(RuntimeError):  # the loop is closed
        for queue, fetches in by_queue.items():
            loop.call_soon_threadsafe(queue._receive, fetches)
