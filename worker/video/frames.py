"""The frames of one video, which a process of its own decodes, and a thread of its own takes from there.

The thread is not one of the pool that decodes items, since it waits for whoever sends the video.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import Any, Final
from weakref import WeakSet

from PIL import Image

from zoofleet._storage.storage import Storage
from zoofleet.errors import InternalError, InvalidArgumentError, ZoofleetError
from zoofleet.v1 import vision_pb2
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.ffmpeg.decode_file import Decoding, Framing, decode_file
from zoofleet.worker.video.decoder_client import DecoderProcess, DecoderThread
from zoofleet.worker.video.frame_cache import share
from zoofleet.worker.video.frame_stack import FrameStack
from zoofleet.worker.video.uri_reader import read_video

__all__ = [
    "MAX_PIXELS",
    "STARTED_FRAMES",
    "DecodedFrames",
    "TakenFrame",
    "VideoFrames",
    "hardware_decoding_failed",
]

_log: Final = logging.getLogger(__name__)

STARTED_FRAMES: Final = 16
"""Most frames of a video that are worked on at once by default, which fill a default batch of classification."""

MAX_PIXELS: Final = 2**26
"""Most pixels of those frames, 201 MB decoded: 32 frames of 1080p. Two frames there may always be."""

_MAX_RUN_FRAMES: Final = 64

_HARDWARE_RETRY_SECONDS: Final = 600.0


class _Hardware:
    """Admits four videos at a time to the GPU's decoder, since each takes a few hundred megabytes there."""

    def __init__(self) -> None:
        self._slots = threading.Semaphore(4)
        self._retry_time = 0.0

    @property
    def has_failed(self) -> bool:
        return time.monotonic() < self._retry_time

    def acquire(self) -> bool:
        return not self.has_failed and self._slots.acquire(blocking=False)

    def release(self) -> None:
        self._slots.release()

    def failed(self) -> None:
        """Use the CPU for a while. The cause may be transient, such as a full device."""
        if not self._retry_time:
            _log.warning("hardware video decoding is unavailable; using the CPU")
        self._retry_time = time.monotonic() + _HARDWARE_RETRY_SECONDS


_hardware: Final = _Hardware()


def hardware_decoding_failed() -> bool:
    """Return whether videos are decoded on the CPU for now, because the GPU's decoder has failed."""
    return _hardware.has_failed


@dataclass(slots=True)
class TakenFrame:
    """A frame that at least one task takes.

    Attributes:
        index: the frame's position in the video, from 0, in display order.
        pts: the presentation time in seconds from the start of the video.
        ticks: the presentation time as the container has it; None where it has none.
        is_key: whether the frame can be decoded without others.
        size: (H, W) of the upright frame, before it was reduced.
        stack: has its pixels, or those of an earlier frame if nothing has moved. It is gone after `drop_pixels`.
        row: their position there.
        takers: the positions of the tasks that take it.
        scenes: for each of them, a number that changes whenever something moves. 0 without motion gating.
        arrived: when a live source's frame arrived, on the clock `time.monotonic`; 0 for a file.
        received: later than `arrived` if the source delayed the frame. The latency target counts from here.
        dropped_count: number of a live source's frames that were dropped right before this one.
        reconnection_count: how often a live source had been lost and found again before.
        decoder_seconds: the CPU time that the decoder has used up to this frame.
    """

    index: int
    pts: float
    ticks: int | None
    is_key: bool
    size: tuple[int, int]
    stack: FrameStack
    row: int
    takers: Sequence[int]
    scenes: Sequence[int]
    arrived: float = 0.0
    received: float = 0.0
    dropped_count: int = 0
    reconnection_count: int = 0
    decoder_seconds: float = 0.0
    _image: Image.Image | None = field(default=None, init=False)

    @property
    def image(self) -> Image.Image:
        """The frame as an RGB image, which may be reduced. Tasks share what they make of it."""
        if self._image is None:
            self._image = share(self.stack.image(self.row))
        return self._image

    def drop_pixels(self) -> None:
        """Let the decoder reuse the frame's memory as soon as the items that were made of it are prepared."""
        self._image = None
        del self.stack


class DecodedFrames(DecoderThread[list[TakenFrame]]):
    """Takes runs of a video's frames from the process that decodes it. `close` it in the end.

    Args:
        work: what the process does.
        config: the worker's settings, for its limits.
        data: all of the video; None where it arrives.
        bulk: whether the process leaves the CPU to others.
        framing: the form of the frames; None for copies in RGB at full size. `close` clears frames that may be lent.
        frame_limit: maximum frames that are worked on at once. Large frames lower it.

    Attributes:
        frame_rate: the average number of frames a second, as the container says; 0 where it does not. It comes, as the
            next two, with the first frame.
        frame_count: the number of frames, as the container says; 0 where it does not.
        time_base: the seconds of a tick.
        warning: what the user should know about the video, or nothing.
        missing_count: number of frames of a segment that could not be decoded, once all others have come.
    """

    def __init__(
        self,
        work: Decoding,
        config: WorkerConfig,
        data: bytes | None = None,
        *,
        bulk: bool = False,
        framing: Framing | None = None,
        frame_limit: int = STARTED_FRAMES,
    ) -> None:
        self.frame_rate = 0.0
        self.frame_count = 0
        self.time_base = Fraction(1)
        self.warning = ""
        self.missing_count = 0
        self._frame_limit = frame_limit
        self._stacks: WeakSet[FrameStack] = WeakSet()
        self._gated: dict[int, tuple[FrameStack, int]] = {}
        """The last pixels of each task with motion gating."""
        self._framing = self._with_runs(framing or Framing(), bulk=bulk)
        process = DecoderProcess(work, config.resolved_frame_pixels(), data, bulk=bulk, framing=self._framing)
        super().__init__(process, ahead=0)

    def _with_runs(self, framing: Framing, *, bulk: bool) -> Framing:
        """Make a run half of the frames in flight, so that one is decoded while the other computes."""
        frames = min(self._frame_limit // 2, _MAX_RUN_FRAMES)
        return replace(framing, run_frames=frames, run_pixels=MAX_PIXELS // 2, starts_small=not bulk)

    def max_unfinished(self, size: tuple[int, int]) -> int:
        """Return how many frames of an (H, W) may still be worked on when the next run is taken."""
        limit = min(max(MAX_PIXELS // (size[0] * size[1]), 2), self._frame_limit)
        return limit - self._framing.run_length(size)

    async def next(self) -> list[TakenFrame] | None:
        """Return the next run, None after the last. Raises what `DecoderThread.next` does."""
        self._places.release()
        run = await self._decoded.get()
        if isinstance(run, ZoofleetError):
            raise run
        return run

    async def close(self) -> None:
        """Stop decoding, and wait until the process and the thread have ended."""
        await super().close()
        # After an error, its traceback would keep the shared memory until the next garbage collection.
        for stack in self._stacks:
            stack.clear()

    def _hear(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "info":
            self.frame_rate, self.frame_count = fields["rate"], fields["count"]
            self.time_base = Fraction(*fields["base"])
            self.warning = fields["warning"]
        elif kind == "frames":
            self._hear_run(fields)
        elif kind == "end":
            self.missing_count = fields.get("missing_count", 0)

    def _hear_run(self, fields: dict[str, Any]) -> None:
        self._places.acquire()  # by the time that the run is wanted, the last one has usually left the shared memory
        if not self._is_closed:
            self._post(self._decoded.put_nowait, self._run_of(fields))

    def _run_of(self, fields: dict[str, Any]) -> list[TakenFrame]:
        own = fields["stack"] and self._process.stack(fields["stack"])
        if own and self._framing.may_lend:
            self._stacks.add(own)
        run = []
        for each in fields["frames"]:
            stack, row = own, each.pop("row")
            if row is None:
                stack, row = self._gated[each["takers"][0]]
            elif row not in range(len(stack.pixels)):
                raise InternalError("the video decoder sent an invalid message")
            if any(scenes := each["scenes"]):
                self._gated |= {at: (stack, row) for at, scene in zip(each["takers"], scenes, strict=True) if scene}
            run.append(TakenFrame(size=stack.original_size, stack=stack, row=row, **each))
        return run


class VideoFrames(DecodedFrames):
    """Decodes a video while it arrives. `close` it in the end.

    Args:
        config: the worker's settings, for its limits.
        options: what each task does in the video.
        decode: what the process does beside that.
        framing: see `DecodedFrames`.
        frame_limit: see `DecodedFrames`.
        **arguments: what else `decode` is called with.
    """

    def __init__(
        self,
        config: WorkerConfig,
        options: Sequence[vision_pb2.VideoTaskOptions],
        decode: Callable[..., dict[str, Any]] = decode_file,
        *,
        framing: Framing | None = None,
        frame_limit: int = STARTED_FRAMES,
        **arguments: Any,
    ) -> None:
        self._started_count = 0
        self._finished = asyncio.Event()
        arguments["options"] = [each.SerializeToString() for each in options]
        wants_hardware = decode is decode_file and config.on_cuda and config.hardware_decoding == "yes"
        self._has_hardware = wants_hardware and _hardware.acquire()
        if self._has_hardware:
            arguments["cuda_device"] = int(config.device.partition(":")[2] or 0)
        work = functools.partial(
            decode, max_pixels=config.resolved_frame_pixels(), max_bytes=config.max_video_bytes, **arguments
        )
        super().__init__(work, config, framing=framing, frame_limit=frame_limit)

    async def close(self) -> None:
        """Stop decoding, and wait until the process and the thread have ended."""
        await super().close()
        if self._has_hardware:
            self._has_hardware = False
            _hardware.release()

    def _hear(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "no_hardware":
            _hardware.failed()
        else:
            super()._hear(kind, fields)

    @property
    def dropped_count(self) -> int:
        """Number of frames that were left out though a task would have taken them: none of a file."""
        return 0

    async def fill(self, requests: AsyncIterator[Any]) -> None:
        """Take the video's bytes out of the messages, as fast as they are decoded.

        Raises:
            InvalidArgumentError: a message is none of a video's bytes.
        """
        async for message in requests:
            which = message.WhichOneof("message")
            if which != "data":
                raise InvalidArgumentError(f"a message after the header sets {which or 'nothing'!r}; accepted: 'data'")
            if message.data:
                await self._process.put(message.data)

    async def fetch(self, storage: Storage, uri: str) -> None:
        """Read the video from a URI, as fast as it is decoded.

        Raises:
            ZoofleetError: whatever `read_video` raises.
        """
        await read_video(storage, uri, self._process.put)

    async def end(self, error: ZoofleetError | None = None) -> None:
        """Say that the video is complete, or why it will not be."""
        self._error = error
        if error is None:
            await self._process.put(b"")
        else:
            self._process.break_off()

    async def __aiter__(self) -> AsyncIterator[list[TakenFrame]]:
        """Yield runs of the frames that tasks take, in order, each as soon as few enough others are worked on.

        Raises:
            InvalidMediaError: all frames have come that can be decoded, and the video is damaged, or is none.
            ZoofleetError: what `end` was given.
        """
        while (run := await self.next()) is not None:
            self._started_count += len(run)
            yield run
            while self._started_count > self.max_unfinished(run[-1].size):
                await self._wait()

    def finish(self, *, is_typical: bool = True) -> None:
        """Say that the work on the oldest frame that `__aiter__` gave is done, and whether all its models ran."""
        self._started_count -= 1
        self._finished.set()

    async def _wait(self) -> None:
        """Wait until the work on a frame is done."""
        self._finished.clear()
        await self._finished.wait()
