"""`AnalyzeVideo`: any number of tasks over one decode of one video.

A call is a line: decode the video while it arrives (`frames.py`, `live_frames.py`), make items of its frames, run
those, and write the results in frame order. It decodes a bounded way ahead of what is written.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any, Final

import grpc.aio
from google.protobuf.duration_pb2 import Duration

from zoofleet._media.image.reduction import original_size
from zoofleet._storage.storage import Storage
from zoofleet._storage.uris import shown
from zoofleet._tracking.checkpoints import places_in
from zoofleet._wire import kinds
from zoofleet._wire.fingerprints import checked_fingerprint
from zoofleet._wire.levels import LEVEL, check_known
from zoofleet._wire.parts import cut
from zoofleet._wire.sampling import stream_of
from zoofleet._wire.status import to_status
from zoofleet._wire.traffic import is_bulk, size_of
from zoofleet.errors import InvalidArgumentError, InvalidMediaError, UnavailableError, ZoofleetError
from zoofleet.v1 import vision_pb2
from zoofleet.v1.vision_pb2 import TrackingState
from zoofleet.worker.api.draining import unless_draining
from zoofleet.worker.api.video_preview import preview
from zoofleet.worker.api.video_snapshots import Snapshots
from zoofleet.worker.api.video_task import TaskState, keeps_yuv_for, min_side_for, task_state
from zoofleet.worker.api.vision_task import VisionTask
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.engine.pipeline import ITEM_COUNTS, Pipeline
from zoofleet.worker.ffmpeg import forkserver
from zoofleet.worker.runtime.cache.model_cache import Residency
from zoofleet.worker.video.camera_secrets import with_login
from zoofleet.worker.video.frames import TakenFrame, VideoFrames
from zoofleet.worker.video.live_frames import LiveFrames

__all__ = ["VideoCall"]

_DEFAULT_MAX_DELAY: Final = 1.0
_LEAST_MAX_DELAY: Final = 0.05
_MOST_MAX_DELAY: Final = 60.0
"""Seconds after a live frame's arrival in which its results should come."""

_MAX_TRACK_ID: Final = 4_000_000_000
"""Above this, a resumed call starts at 1 again, because track ids have 32 bits."""


@dataclass(frozen=True, slots=True)
class _FrameWork:
    """A frame whose results are being made.

    Attributes:
        frame: the frame.
        states: the tasks that the frame has completed an item of, in their order.
        results: the result of each. None where the frame skips the model.
    """

    frame: TakenFrame
    states: list[TaskState] = field(default_factory=list)
    results: list[asyncio.Task[vision_pb2.Result] | None] = field(default_factory=list)

    def cancel(self) -> None:
        """Drop what is not there yet."""
        for result in filter(None, self.results):
            result.cancel()


class VideoCall:
    """One call of `AnalyzeVideo`.

    Args:
        config: the worker's settings, for its limits.
        storage: reads videos by URI.
        pipeline: does the work; frames share batches with whatever else runs.
        residency: loads the models.
        header: what to do with the video, as the client sent it.
        context: the call that results are written to.
        tenant: whose URIs and secrets the call may use; empty for none.

    Raises:
        InvalidArgumentError: there are not 1 to 8 tasks, or one is not valid.
        PermissionDeniedError: the operator does not allow the video's URI.
        UnknownModelError: no such builder.
        UnknownWeightsError: the builder has no such weight set.
    """

    def __init__(
        self,
        config: WorkerConfig,
        storage: Storage,
        pipeline: Pipeline,
        residency: Residency,
        header: vision_pb2.VideoHeader,
        context: grpc.aio.ServicerContext[Any, Any],
        tenant: str,
    ) -> None:
        self._config = config
        self._storage = storage = storage.of(tenant)
        self._pipeline = pipeline
        self._residency = residency
        self._context = context
        precision = kinds.precision_of(config.default_precision)
        bulk = is_bulk(context.invocation_metadata())
        check_known(header)
        resolved = kinds.resolve_all(header.tasks, precision)
        tasks = [VisionTask.from_resolved(*each, bulk=bulk) for each in resolved]
        options: Sequence[vision_pb2.VideoTaskOptions] = header.task_options
        if not options:
            options = [vision_pb2.VideoTaskOptions(frame_step=header.frame_step or 1)] * len(tasks)
        if len(options) != len(tasks):
            raise InvalidArgumentError(f"{len(options)} task_options for {len(tasks)} tasks; accepted: 0 or as many")
        if any(each.HasField("recording") for each in options):
            raise InvalidArgumentError("recording is set, but only video jobs support it", "recording")
        stream_of(options)
        self._size = size_of(context.invocation_metadata())
        live = header.live
        saved = live.resume_from
        next_id = saved.next_track_id if 0 < saved.next_track_id <= _MAX_TRACK_ID else 1
        self._tasks = [task_state(task, each, next_id) for task, each in zip(tasks, options, strict=True)]
        models, filters = [str(task.model) for task in tasks], [task.detect.categories for task in header.tasks]
        places = places_in(saved, list(zip(models, filters, options, strict=True)))
        for state, place in zip(self._tasks, places, strict=True):
            if state.tracker is not None and place is not None:
                has_tracks = place < len(saved.tracking) and saved.HasField("time")
                state.tracker.restore(saved.counts[place], saved.tracking[place] if has_tracks else TrackingState())
        self._saved_time = saved.time.seconds + saved.time.nanos / 1e9 if saved.HasField("time") else None
        self._time_shift = 0.0
        """What the trackers' times are ahead of presentation times: they count from the checkpoint's frame."""
        self._preview_place = next((place for place, each in enumerate(options) if each.lines or each.zones), 0)
        self._preview_interval = self._next_preview = 0.0
        if live.HasField("preview_interval"):
            self._preview_interval = _seconds("preview_interval", live.preview_interval, 1, 3600)
        self._options = options
        self._snapshots = Snapshots() if live.snapshots else None
        self._item_counts: Counter[str] = Counter()
        self._uri = header.uri
        self._fingerprint = checked_fingerprint(live.tls_fingerprint, header.uri)
        self._reconnects = not live.end_on_loss
        self._max_frames = header.max_frames or None
        self._counted_drops = 0
        self._resume_after = header.resume_after if header.HasField("resume_after") else -1
        self._max_delay = _max_delay(header.live) if header.HasField("live") else None
        if self._max_delay is not None and header.HasField("resume_after"):
            raise InvalidArgumentError("resume_after cannot be used with a live source")
        if self._uri:
            _check_uri(storage, self._uri, live=self._max_delay is not None)
            if live.secret:
                self._uri = with_login(self._uri, live.secret, tenant, config.camera_secrets_file)

    async def run(self, requests: AsyncIterator[Any], draining: asyncio.Event) -> None:
        """Serve the call to its end.

        Args:
            requests: the messages after the first one.
            draining: the video is read no further once it is set.

        Raises:
            InvalidMediaError: no frame can be decoded.
            ItemTooLargeError: the video or its frames are over a limit.
            ResourceExhaustedError: a model does not fit, or there is no space for the video.
            UnavailableError: the worker began to drain before the video was complete.
        """
        ITEM_COUNTS.set(self._item_counts)
        forkserver.start()
        for state in self._tasks:
            # What keeps a model from loading concerns the whole call.
            await unless_draining(draining, self._residency.load(state.task.model))
        tasks = [state.task for state in self._tasks]
        min_side = await unless_draining(draining, min_side_for(tasks, self._residency))
        keeps_yuv = await unless_draining(draining, keeps_yuv_for(tasks, self._residency))
        frames = (
            VideoFrames(self._config, self._options, min_side=min_side, keeps_yuv=keeps_yuv, size=self._size)
            if self._max_delay is None
            else LiveFrames(
                self._config,
                self._options,
                self._max_delay,
                is_remote=self._storage.is_live(self._uri),
                is_camera=bool(self._uri),
                reconnects=self._reconnects,
                fingerprint=self._fingerprint,
                min_side=min_side,
                keeps_yuv=keeps_yuv,
            )
        )
        filling = asyncio.create_task(self._fill(frames, requests, draining))
        try:
            with self._pipeline.batcher.beside_decoder() if self._max_delay is None else nullcontext():
                await self._analyze(frames)
        finally:
            self._count_drops(frames)
            filling.cancel()
            await asyncio.shield(frames.close())
            with suppress(asyncio.CancelledError):
                await filling

    async def _fill(self, frames: VideoFrames, requests: AsyncIterator[Any], draining: asyncio.Event) -> None:
        try:
            filled = frames.fetch(self._storage, self._uri) if self._uri else frames.fill(requests)
            await unless_draining(draining, filled)
        except ZoofleetError as error:
            await frames.end(error)
        else:
            await frames.end()

    async def _analyze(self, frames: VideoFrames) -> None:
        """Write what the container says, the results of each frame, and how the video ended."""
        started: asyncio.Queue[_FrameWork | None] = asyncio.Queue()
        summary = vision_pb2.VideoSummary()
        try:
            async with asyncio.TaskGroup() as group:
                # Results go out when they are there, however long the next frame takes.
                group.create_task(self._write_all(frames, started))
                await self._start_all(frames, started, summary)
                started.put_nowait(None)
        except BaseExceptionGroup as failed:
            raise failed.exceptions[0] from None
        finally:
            while not started.empty():
                work = started.get_nowait()
                if work is not None:
                    work.cancel()
        summary.decoded_frame_count = frames.decoded_count
        summary.dropped_frame_count = frames.dropped_count
        await self._context.write(vision_pb2.AnalyzeVideoResponse(summary=summary))

    async def _start_all(
        self, frames: VideoFrames, started: asyncio.Queue[_FrameWork | None], summary: vision_pb2.VideoSummary
    ) -> None:
        """Start the tasks of all frames, and note in the summary why there are no more."""
        taken: Counter[int] = Counter()
        try:
            async for frame in frames:
                taken.update(frame.takers)
                if not summary.analyzed_frame_count:
                    await self._write_info(frames, frame)
                started.put_nowait(await self._start(frame))
                summary.analyzed_frame_count += 1
                if summary.analyzed_frame_count == self._max_frames:
                    break
            for place, state in enumerate(self._tasks):
                state.check_length(taken[place])
        except UnavailableError:
            raise  # the client goes on elsewhere after the last frame that it has
        except ZoofleetError as error:
            if not summary.analyzed_frame_count:
                raise
            summary.error.CopyFrom(to_status(error))  # it comes after the results of the frames before
        if not summary.analyzed_frame_count:
            raise InvalidMediaError("the video has no frame that can be decoded")

    async def _write_info(self, frames: VideoFrames, first: TakenFrame) -> None:
        height, width = original_size(first.image)
        info = vision_pb2.VideoInfo(
            width=width,
            height=height,
            frame_rate=frames.frame_rate,
            frame_count=frames.frame_count,
            time_base_numerator=frames.time_base.numerator,
            time_base_denominator=frames.time_base.denominator,
            warning=frames.warning,
            extended=True,
            feature_level=LEVEL,
        )
        await self._context.write(vision_pb2.AnalyzeVideoResponse(info=info))

    async def _start(self, frame: TakenFrame) -> _FrameWork:
        """Start those tasks that the frame completes an item of, unless the client has the frame's results."""
        work = _FrameWork(frame)
        try:
            for place in frame.takers:
                state = self._tasks[place]
                item = await state.add(frame.image, self._pipeline, self._residency)
                # Tracks are the same ones only where they have seen all frames.
                if item is not None and (frame.index > self._resume_after or state.tracker is not None):
                    run = functools.partial(state.task.run, self._pipeline, str(frame.index), item)
                    work.states.append(state)
                    runs = state.needs_model(frame, place)
                    work.results.append(await self._pipeline.start(run, bulk=state.task.bulk) if runs else None)
        except BaseException:
            work.cancel()
            raise
        return work

    async def _write_all(self, frames: VideoFrames, started: asyncio.Queue[_FrameWork | None]) -> None:
        """Write the results of each frame in turn, once they are there."""
        while (work := await started.get()) is not None:
            try:
                await asyncio.gather(*filter(None, work.results))
                results = [
                    await state.result(work.frame, each, self._pipeline)
                    for state, each in zip(work.states, work.results, strict=True)
                ]
            finally:
                work.cancel()
            if self._saved_time is not None:
                self._time_shift = max(_arrival(work.frame) - self._saved_time, 0.0) - work.frame.pts
                self._saved_time = None
            for state, result in zip(work.states, results, strict=True):
                if state.tracker is not None:
                    # In whole nanoseconds, as jobs have it, so that both count alike at exact thresholds.
                    state.tracker.follow(result, int(work.frame.pts * 1e9) / 1e9 + self._time_shift)
            if work.frame.index > self._resume_after:
                await self._write_frame(work, results, await self._preview(work, results))
            frames.finish(is_typical=None not in work.results)
            self._count_drops(frames)

    def _count_drops(self, frames: VideoFrames) -> None:
        """Count the frames that were dropped since the last time."""
        self._pipeline.batcher.measurements.dropped_frames += frames.dropped_count - self._counted_drops
        self._counted_drops = frames.dropped_count

    async def _preview(self, work: _FrameWork, results: Sequence[vision_pb2.Result]) -> bytes:
        """Return the annotated frame as a JPEG if one is due, otherwise no bytes."""
        shown = self._tasks[self._preview_place]
        if not self._preview_interval or time.monotonic() < self._next_preview or shown not in work.states:
            return b""
        self._next_preview = time.monotonic() + self._preview_interval
        arguments = work.frame.image, results[work.states.index(shown)], self._options[self._preview_place]
        return await asyncio.to_thread(preview, *arguments)

    def _checkpoint(self, frame: TakenFrame) -> vision_pb2.Checkpoint | None:
        """Return what a later call needs to continue after a frame. None if no task tracks."""
        trackers = [state.tracker for state in self._tasks]
        if not any(trackers):
            return None
        checkpoint = vision_pb2.Checkpoint(
            next_track_id=max(tracker.next_id for tracker in trackers if tracker),
            counts=[tracker.totals() if tracker else vision_pb2.Counts() for tracker in trackers],
            tracking=[each.save(frame.pts + self._time_shift) if each else TrackingState() for each in trackers],
        )
        checkpoint.time.FromNanoseconds(int(_arrival(frame) * 1e9))
        return checkpoint

    async def _write_frame(self, work: _FrameWork, results: Sequence[vision_pb2.Result], picture: bytes) -> None:
        frame = work.frame
        response = vision_pb2.FrameResults(
            frame_index=frame.index,
            results=results,
            ticks=frame.ticks,
            key_frame=frame.is_key,
            checkpoint=None if self._max_delay is None else self._checkpoint(frame),
            preview=picture,
        )
        response.pts.FromNanoseconds(int(frame.pts * 1e9))
        if self._snapshots is not None:
            trackers = [state.tracker for state in work.states]
            response.snapshots.extend(await self._snapshots.take(frame.image, frame.pts, results, trackers))
        if self._max_delay is not None:
            latency = int((time.monotonic() - frame.arrived) * 1e9)
            response.latency.FromNanoseconds(latency)
            response.time.FromNanoseconds(time.time_ns() - latency)
            response.dropped_frame_count = frame.dropped_count
            response.reconnection_count = frame.reconnection_count
            response.usage.item_counts.update(self._item_counts)
            response.usage.decoder_seconds = frame.decoder_seconds / self._config.resolved_threads()
        self._pipeline.batcher.measurements.video_frames += 1
        for message in cut(vision_pb2.AnalyzeVideoResponse, response):
            await self._context.write(message)


def _arrival(frame: TakenFrame) -> float:
    """Return when a live frame arrived, in seconds since the epoch."""
    return time.time() - time.monotonic() + frame.arrived


def _check_uri(storage: Storage, uri: str, *, live: bool) -> None:
    is_camera = storage.is_live(uri) or (live and storage.is_web(uri))
    (storage.check_camera if is_camera else storage.check)(uri)
    if is_camera != live:
        what = "a file; accepted for live: rtsp, rtsps, http, https" if live else "a live source; set live"
        raise InvalidArgumentError(f"{shown(uri)} names {what}")


def _max_delay(live: vision_pb2.LiveOptions) -> float:
    if not live.HasField("max_delay"):
        return _DEFAULT_MAX_DELAY
    return _seconds("max_delay", live.max_delay, _LEAST_MAX_DELAY, _MOST_MAX_DELAY)


def _seconds(name: str, duration: Duration, least: float, most: float) -> float:
    seconds = duration.seconds + duration.nanos / 1e9
    if not least <= seconds <= most:
        raise InvalidArgumentError(f"{name} is {seconds:g} s; accepted: {least:g} to {most:g} s")
    return seconds
