"""Decides how much more work a worker gets, from the chunks that it holds."""

from __future__ import annotations

import math
import time
from collections import Counter, OrderedDict
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from zoofleet._serving.host_memory import host_memory
from zoofleet._wire.limits import FEW_LANES
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.dispatch.task_stream import Chunk
from zoofleet.scheduler.fleet.chunk_sizing import Pace, expected_rate
from zoofleet.scheduler.fleet.registry import WorkerRecord
from zoofleet.scheduler.queue.records import LeasedItem
from zoofleet.v1 import vision_pb2

_MIN_BYTES: Final = 64 * 1024 * 1024
_MAX_BYTES: Final = 512 * 1024 * 1024
_BYTES_PER_DECODER: Final = 16 * 1024 * 1024
"""Bytes per decoder in the default of `inflight_bytes`: one large photo being decoded, and three queued or done."""

_SCHEDULER_BYTES: Final = host_memory()[1] // 4
"""Memory for the in-flight items of all workers, although each worker always gets `_MIN_BYTES`.

A scheduler keeps an item in memory until its result arrives.
"""

_OVERDUE_SECONDS: Final = 1.0
"""Seconds past a chunk's expected completion after which its downloads are considered stalled."""

_STALLED_SECONDS: Final = 15.0
"""Maximum device time in seconds of a job's stalled items. The worker must run them all if their source recovers."""

_MIN_STALLED: Final = 16
"""Lower bound, in items, of the limit that `_STALLED_SECONDS` sets."""

_JOB_WINDOWS: Final = 4
"""Maximum stalled items of one job, in multiples of the worker's window."""

_ALL_WINDOWS: Final = 8
"""Maximum stalled items of all jobs, in multiples of the worker's window."""

_URI_ITEM_BYTES: Final = 64 * 1024
"""Maximum bytes of an item that is checked for remote URIs. A larger one is assumed to have its media inline."""

_MAX_CACHED_JOBS: Final = 1024
"""Maximum jobs whose download state is cached per worker."""


@dataclass(slots=True)
class _Source:
    """The state of a job's downloads on one worker.

    Attributes:
        is_stalled: whether its next items are expected to stall too.
        success_time: when an item of the job last succeeded, by `time.monotonic`.
    """

    is_stalled: bool
    success_time: float = -math.inf


class Admission:
    """Admits work until the worker's device, decoders, window or bytes are full.

    Items that are waiting for a remote source count against neither the device, the decoders nor the window. The
    scheduler cannot see downloads, so it treats a chunk as *stalled* once it is overdue, or from the start if its job's
    downloads have been failing.

    Args:
        worker: the worker's record, which `update` replaces.
        config: the scheduler's limits and timeouts.
        chunks: a live view of the chunks that the worker holds.
    """

    def __init__(self, worker: WorkerRecord, config: SchedulerConfig, chunks: Collection[Chunk]) -> None:
        self._worker = worker
        self._config = config
        self._chunks = chunks
        self._sources: OrderedDict[str, _Source] = OrderedDict()
        self._idle_time = -math.inf
        """When a heartbeat last reported an empty pipeline."""
        self.pace = self._pace_of(worker)

    def update(self, worker: WorkerRecord) -> None:
        """Replace the worker's record with its latest one."""
        if (worker.item_seconds, worker.free_bytes) != (self._worker.item_seconds, self._worker.free_bytes):
            self.pace = self._pace_of(worker)
        if worker.beat != self._worker.beat and not worker.inflight_items:
            self._idle_time = time.monotonic()
        self._worker = worker

    def _pace_of(self, worker: WorkerRecord) -> Pace:
        config = self._config
        return Pace(
            worker.item_seconds, config.chunk_seconds, config.chunk_items, worker.free_bytes, worker.message.lanes
        )

    @property
    def has_stalled(self) -> bool:
        """Whether the worker holds stalled items."""
        return any(chunk.is_stalled for chunk in self._chunks)

    @property
    def shared_window(self) -> int:
        """The worker's item limit across all schedulers. It allows for stalled items, which Redis counts too."""
        window = self.pace.window(self._worker.window)
        # Redis counts each range as a full chunk. Allow for that with video ranges, which are limited by decoders and
        # device time instead.
        spans = sum(chunk.lease.is_range and chunk.is_video for chunk in self._chunks)
        return window + spans * self.pace.chunk(window) + 2 * _ALL_WINDOWS * self._worker.window * self.has_stalled

    def room(self, promised: int, workers: int) -> int:
        """Return how many items to claim now, given the items `promised` to the worker and the fleet's size.

        The result is 0 until a whole chunk or half the window fits, to avoid many tiny chunks. An item counts against
        the window until its result is committed.
        """
        window = self.pace.window(self._worker.window)
        most = self.pace.chunk(window)
        held = stalled = size = 0
        running = []
        for chunk in self._chunks:
            held += len(chunk.lease.items) - chunk.committed
            size += chunk.waiting_bytes
            if chunk.is_stalled:
                stalled += len(chunk.waiting)
            elif chunk.waiting and not chunk.lease.is_range:
                running.append(chunk)
        room = window - promised - held + min(stalled, _ALL_WINDOWS * self._worker.window)
        if room < min(most, (window + 1) // 2) or size >= self._max_bytes(workers) or self._is_busy(running):
            return 0
        if workers > 1 and (lanes := self._worker.message.lanes) > FEW_LANES:
            # Start with an item per lane, and then double. One full chunk could take all of a small job.
            most = min(most, max(lanes, held))
        return min(room, most)

    def _max_bytes(self, workers: int) -> int:
        wanted = inflight_bytes(self._config, self._worker)
        return self._config.inflight_bytes or min(wanted, max(_SCHEDULER_BYTES // max(workers, 1), _MIN_BYTES))

    def _is_busy(self, running: Collection[Chunk]) -> bool:
        segments = [(chunk.model, chunk.frames) for chunk in running if chunk.is_video]
        has_free_decoder = self.pace.wants_segment(segments, self._worker.message.video_decoders)
        waiting: Counter[str] = Counter()
        for chunk in running:
            if not (chunk.is_video and has_free_decoder):
                waiting[chunk.model] += chunk.weight * len(chunk.waiting)
        return self.pace.is_busy(waiting, self._worker.window)

    def wants_video_range(self) -> bool:
        """Return whether the worker should get another range before it asks for one, to fill its decoders."""
        ranges = [chunk for chunk in self._chunks if chunk.lease.is_range]
        # A range without segments indexes files. The worker runs one of those at a time.
        if not all(chunk.is_video for chunk in ranges) or sum(not chunk.segments for chunk in ranges) > 1:
            return False
        spans = [(chunk.model, chunk.segments, chunk.frames) for chunk in ranges if chunk.segments]
        return self.pace.wants_span(spans, self._worker.message.video_decoders)

    def saturated_jobs(self) -> list[str]:
        """Return the ids of the jobs for which the worker has reached its limit of stalled items."""
        counts: Counter[tuple[str, str]] = Counter()
        for chunk in self._chunks:
            if chunk.is_stalled:
                counts[chunk.lease.job_id, chunk.model] += len(chunk.waiting)
        window = self._worker.window
        is_full = counts.total() >= _ALL_WINDOWS * window
        return [
            job_id
            for (job_id, model), count in counts.items()
            if is_full or count >= min(_JOB_WINDOWS * window, self._max_stalled_items(model))
        ]

    def _max_stalled_items(self, model: str) -> float:
        measured = self._worker.item_seconds
        rate = 1 / measured[model] if model in measured else expected_rate(measured, [model])
        return max(_STALLED_SECONDS * rate, _MIN_STALLED)

    def admit(self, chunk: Chunk) -> None:
        """Set when a new chunk is due and whether it starts as stalled. It must already be in `chunks`."""
        if chunk.lease.is_range and chunk.is_video:
            chunk.count_span()
        if chunk.lease.is_range or chunk.is_video:
            return
        costs = self._worker.item_seconds
        ahead = sum(costs.get(each.model, 0.0) * each.weight * len(each.waiting) for each in self._counted())
        chunk.due_time = chunk.start_time + ahead + _OVERDUE_SECONDS
        if _is_remote(chunk.lease.items[0]):
            chunk.is_stalled = chunk.uses_stalled_stream = self._source_of(chunk).is_stalled

    def note_success(self, chunk: Chunk) -> None:
        """Record that an item of a chunk has succeeded, so its job's source is not stalled."""
        if (source := self._sources.get(chunk.lease.job_id)) is not None:
            source.is_stalled, source.success_time = False, time.monotonic()

    def mark_overdue(self) -> None:
        """Mark overdue chunks as stalled if they are still waiting for items with remote media."""
        now = time.monotonic()
        for chunk in self._counted():
            if chunk.model in self._worker.item_seconds:
                is_overdue = now > chunk.due_time
            else:  # loading the model, and its first batch, may take any time
                is_overdue = chunk.model in self._worker.loaded and self._idle_time > chunk.due_time
            if not is_overdue:
                continue
            chunk.due_time = math.inf
            if any(map(_is_remote, chunk.waiting.values())):
                chunk.is_stalled, source = True, self._source_of(chunk)
                source.is_stalled |= source.success_time < chunk.start_time

    def _counted(self) -> list[Chunk]:
        return [chunk for chunk in self._chunks if not (chunk.is_stalled or chunk.lease.is_range)]

    def _source_of(self, chunk: Chunk) -> _Source:
        job_id = chunk.lease.job_id
        # In a job of ranges, assume a stall: its separate items are mostly the ones whose downloads were slow or
        # failed.
        source = self._sources.setdefault(job_id, _Source(is_stalled=chunk.lease.has_ranges))
        self._sources.move_to_end(job_id)
        if len(self._sources) > _MAX_CACHED_JOBS:
            self._sources.popitem(last=False)
        return source


def inflight_bytes(config: SchedulerConfig, worker: WorkerRecord) -> int:
    """Return the maximum bytes of the items that a worker works on at once."""
    decoders = max(worker.message.decode_threads, worker.message.video_decoders)
    return config.inflight_bytes or min(max(decoders * _BYTES_PER_DECODER, _MIN_BYTES), _MAX_BYTES)


def _is_remote(item: LeasedItem) -> bool:
    if len(item.data) > _URI_ITEM_BYTES or item.blob or b"://" not in item.data:
        return False
    return any(each.uri and not each.uri.startswith("file:") for each in vision_pb2.Item.FromString(item.data).media)
