"""The worker's end of a process that decodes one video: a crash, a hang or a bomb in it costs that video alone."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import math
import mmap
import os
import signal
import socket
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final, Generic, TypeVar

import numpy as np
import numpy.typing as npt
from PIL import Image

from zoofleet import errors
from zoofleet._media.video.yuv import MATRICES
from zoofleet._serving.faults import fault
from zoofleet.errors import InternalError, InvalidMediaError, ResourceExhaustedError, UnavailableError, ZoofleetError
from zoofleet.worker.ffmpeg import decode_file, forkserver
from zoofleet.worker.ffmpeg.decode_file import PLACES, Decoding, Framing
from zoofleet.worker.video.frame_stack import FrameStack
from zoofleet.worker.video.memory_files import fix_size, memory_file

__all__ = ["DecoderProcess", "DecoderThread", "as_error", "frames_of_clip"]

_MESSAGE_BYTES: Final = 64 * 1024

_LEAST_BYTES: Final = 256 * 1024 * 1024
_BYTES_PER_PIXEL: Final = 40
"""Memory that a process may take: so much, and this for each pixel that a frame may have. H.264 and H.265 refer to 16
frames at most, each of 1.5 bytes a pixel, or 3 with 10 bits a colour in all of its samples."""

_FRAME_SECONDS: Final = 60.0
"""CPU time that it may take to come to the next frame."""

_CLIP_SECONDS: Final = 600.0
"""CPU time for the first frame of a clip, before which all are decoded."""

_CLIP_RUN_PIXELS: Final = 2**22
"""Maximum pixels of a run of a clip's frames. Each decoding thread may have a clip."""

_AHEAD: Final = 2
"""Most messages with bytes that wait for the event loop beside those in the shared memory."""

_T = TypeVar("_T")


class DecoderProcess:
    """A process that decodes a video. `close` it in the end, and read `messages` to theirs, after which it is gone.

    Args:
        work: what to do, a function of `decoding` or `live_decoding`.
        max_pixels: number of pixels that a frame may have at most.
        video: all of the video, or the descriptor of a file that has it, or None where `put` sends it.
        bulk: whether it leaves the CPU to others.
        frame_seconds: CPU time that it may take to come to the next frame; None for a minute.
        max_bytes: number of bytes that it may send at once beside frames.
        framing: how it sends frames; None for one by one, in RGB and at full size.
    """

    def __init__(
        self,
        work: Decoding,
        max_pixels: int,
        video: bytes | int | None = None,
        *,
        bulk: bool = False,
        frame_seconds: float | None = None,
        max_bytes: int = 0,
        framing: Framing | None = None,
    ) -> None:
        framing = framing or Framing()
        self._may_lend = framing.may_lend
        self._max_pixels = max_pixels
        self._connection, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._input: socket.socket | None = None
        # Or one thread would shut down what another has just opened. The garbage collector may free a place meanwhile.
        self._closing = threading.RLock()
        self._lent: set[int] = set()
        """The places whose frames are in use."""
        self._is_sending = False
        self._is_broken_off = False
        if video is None:
            self._input, source = socket.socketpair()
            self._input.setblocking(False)
            descriptor = source.detach()
        else:
            descriptor = os.dup(video) if isinstance(video, int) else _file_of(video)
        shared = memory_file("frames")
        try:
            # Memory is taken for what is written to, not for this length, which nobody can change any more: to read
            # behind the end of a file would crash the worker.
            place_bytes = -(-max(3 * max_pixels, 3 * framing.run_pixels, max_bytes) // mmap.PAGESIZE) * mmap.PAGESIZE
            fix_size(shared, PLACES * place_bytes)
            self._memory: mmap.mmap | bytes = mmap.mmap(shared, 0, prot=mmap.PROT_READ)
            decode = functools.partial(decode_file.run, work, frame_seconds or _FRAME_SECONDS, framing)
            most = _LEAST_BYTES + _BYTES_PER_PIXEL * max_pixels
            forkserver.fork(decode, theirs, [descriptor, shared], most, bulk=bulk)
        finally:
            theirs.close()
            os.close(descriptor)
            os.close(shared)

    async def put(self, data: bytes) -> None:
        """Send the next bytes of the video, as the process takes them. Without bytes, say that it is complete."""
        assert self._input is not None  # noqa: S101 - the video comes from here
        loop = asyncio.get_running_loop()
        self._is_sending = True
        try:
            with contextlib.suppress(OSError):  # the process has ended, and says why itself
                await loop.sock_sendall(self._input, len(data).to_bytes(4, "little"))
                await loop.sock_sendall(self._input, data)
        finally:
            self._is_sending = False
            if self._is_broken_off:
                self._input.close()

    def break_off(self) -> None:
        """Have the process end where it has had all bytes so far."""
        self._is_broken_off = True
        if self._input is None:
            return
        if self._is_sending:  # the event loop looks at the descriptor, which must not become another file's meanwhile
            with contextlib.suppress(OSError):
                self._input.shutdown(socket.SHUT_RDWR)
        else:
            self._input.close()

    def close(self) -> None:
        """Kill the process unless it has ended."""
        self.break_off()
        with self._closing, contextlib.suppress(OSError):  # it has ended
            self._connection.shutdown(socket.SHUT_WR)

    def messages(self) -> Iterator[tuple[str, int, dict[str, Any]]]:
        """Yield what the process says: the kind, the number of frames decoded so far, and the fields.

        Waits for each. After the last one, the process is gone.

        Raises:
            ZoofleetError: how it ended, unless it has said so itself.
        """
        has_ended = False
        try:
            while data := self._receive():
                message = json.loads(data)
                if isinstance(message, list):
                    has_ended = has_ended or message[0] == "end"
                    yield message[0], message[1], message[2]
                elif not has_ended:
                    raise _death(message["exit"])
        finally:
            self._memory = b""  # it is unmapped with its last frame
            with self._closing:
                self._connection.close()
        if not has_ended:
            raise UnavailableError("the video decoder exited unexpectedly")

    def stack(self, fields: dict[str, Any]) -> FrameStack:
        """Return the pixels of a run, given the `stack` of its message.

        With `Framing.may_lend`, they stay in the shared memory until the last view of them is gone. They are copied all
        the same if that would leave the process no place to write to, because the caller still holds earlier frames.
        """
        (height, width), (full_height, full_width) = map(int, fields["size"]), map(int, fields["original_size"])
        count, colors, place = int(fields["count"]), fields["colors"], fields["place"]
        is_valid = 0 < height <= full_height and 0 < width <= full_width <= self._max_pixels // full_height
        if not is_valid or (colors and (colors[0] not in MATRICES or width % 2 or height % 4)):
            raise InternalError("the video decoder sent an invalid message")
        shape = (count, 3 * height // 2, width) if colors else (count, height, width, 3)
        pixels = self._written(place, math.prod(shape))
        if self._may_lend and len(self._lent) < PLACES - 1:
            self._lent.add(place)
            weakref.finalize(pixels, self._free, place)
        else:
            pixels = pixels.copy()
            self._free(place)
        colors = (colors[0], bool(colors[1])) if colors else None
        return FrameStack(pixels.reshape(shape), (height, width), (full_height, full_width), colors)

    def data(self, fields: dict[str, Any]) -> bytes:
        """Take the bytes that came with a message out of its fields."""
        place = fields.pop("place")
        data = self._written(place, fields.pop("size")).tobytes()
        self._free(place)
        return data

    def _written(self, place: int, size: int) -> npt.NDArray[np.uint8]:
        """Return the first bytes of a place. Each view of the array keeps it alive."""
        place_bytes = len(self._memory) // PLACES
        if not (0 <= place < PLACES and 0 < size <= place_bytes) or place in self._lent:
            raise InternalError("the video decoder sent an invalid message")
        return np.frombuffer(self._memory, np.uint8, size, place * place_bytes)

    def _free(self, place: int) -> None:
        """Let the process write to a place again. Any thread may call it."""
        self._lent.discard(place)
        with self._closing, contextlib.suppress(OSError):  # it has ended
            self._connection.send(bytes([place]), socket.MSG_DONTWAIT)

    def _receive(self) -> bytes:
        try:
            return self._connection.recv(_MESSAGE_BYTES)
        except ConnectionResetError:  # the process has not read all that was sent to it; what it has sent is there
            return self._connection.recv(_MESSAGE_BYTES)


class DecoderThread(Generic[_T]):
    """A thread that takes what a process makes of a video, in order. `close` it in the end.

    Args:
        process: the process.
        ahead: how many messages may wait for the event loop.

    Attributes:
        decoded_count: number of frames decoded so far, or left out because no task takes them.
    """

    def __init__(self, process: DecoderProcess, ahead: int = _AHEAD) -> None:
        self.decoded_count = 0
        self._process = process
        self._loop = asyncio.get_running_loop()
        self._decoded: asyncio.Queue[_T | ZoofleetError | None] = asyncio.Queue()
        self._places = threading.Semaphore(ahead)
        self._is_closed = False
        self._error: ZoofleetError | None = None
        """Why the process has not had all of the video."""
        self._ended = asyncio.Event()
        threading.Thread(target=self._run, name="video", daemon=True).start()

    async def next(self) -> _T | None:
        """Return what comes next, None after the last.

        Raises:
            InvalidMediaError: all has come that can be decoded, and the video is damaged, or is none.
            ZoofleetError: whatever else keeps the process from going on.
        """
        made = await self._decoded.get()
        if isinstance(made, ZoofleetError):
            raise made
        self._places.release()
        return made

    async def close(self) -> None:
        """Stop decoding, and wait until the process and the thread have ended."""
        self._is_closed = True
        self._process.close()
        self._places.release()
        await self._ended.wait()

    def _post(self, callback: Callable[..., object], *arguments: object) -> None:
        self._loop.call_soon_threadsafe(callback, *arguments)

    def _run(self) -> None:
        end: ZoofleetError | None = None
        try:
            for kind, decoded_count, fields in self._process.messages():
                self.decoded_count = decoded_count
                if kind == "end":
                    self._hear(kind, fields)
                    self._post(self._decoded.put_nowait, self._error or as_error(fields["error"]))
                elif not self._is_closed:
                    self._hear(kind, fields)
        except ZoofleetError as error:
            end = self._error or error
        except Exception:  # noqa: BLE001 - whoever waits for frames must hear of it
            end = fault("decoding a video")
        if end is not None:
            self._post(self._decoded.put_nowait, end)
        self._post(self._ended.set)

    def _hear(self, kind: str, fields: dict[str, Any]) -> None:
        """Take what the process says, in the thread."""
        raise NotImplementedError

    def _take(self, made: _T) -> None:
        """Have something wait for the event loop, in the thread."""
        self._places.acquire()
        self._post(self._decoded.put_nowait, made)


def frames_of_clip(clip: bytes, num_frames: int, max_pixels: int, min_side: int | None = None) -> Iterator[Image.Image]:
    """Yield frames of a clip, spread evenly from the first to the last, as upright RGB images.

    Args:
        clip: the encoded clip.
        num_frames: number of frames to yield.
        max_pixels: number of pixels that a frame may have at most.
        min_side: the shorter side in pixels down to which frames may be scaled; None for full size.

    Raises:
        InvalidMediaError: the clip is no video, or cannot be decoded to its end.
        ItemTooLargeError: the frames have more than `max_pixels` pixels, or take too much memory.
    """
    work = functools.partial(decode_file.decode_clip, num_frames=num_frames, max_pixels=max_pixels)
    framing = Framing(min_side, run_frames=num_frames, run_pixels=_CLIP_RUN_PIXELS)
    process = DecoderProcess(work, max_pixels, clip, frame_seconds=_CLIP_SECONDS, framing=framing)
    with contextlib.closing(process):
        for kind, _, fields in process.messages():
            if kind == "frames":
                yield from map(process.stack(fields["stack"]).image, range(len(fields["frames"])))
            elif (error := as_error(fields["error"])) is not None:
                raise error


def as_error(described: tuple[str, str] | None) -> ZoofleetError | None:
    """Return the error that `decode_file.describe` was given."""
    if described is None:
        return None
    name, message = described
    kind = getattr(errors, name) if name in errors.__all__ else InternalError
    error: ZoofleetError = kind(message)
    return error


def _death(status: int) -> ZoofleetError:
    """Return the error that a process stands for which has ended with a status, and without a word."""
    if os.WIFSIGNALED(status):
        number = signal.Signals(os.WTERMSIG(status))
        if number == signal.SIGKILL:
            return ResourceExhaustedError(
                "the video decoder was killed, probably because the worker is out of memory", 10.0
            )
        if number == signal.SIGPROF:
            return InvalidMediaError("the video decoder timed out before the next frame")
        return InvalidMediaError(f"the video decoder crashed ({number.name})")
    return InternalError("internal error while decoding the video; see the worker's log")


def _file_of(data: bytes) -> int:
    """Return a descriptor of a file in memory that has the data."""
    descriptor = memory_file("video")
    with open(descriptor, "wb", closefd=False) as file:
        file.write(data)
    os.lseek(descriptor, 0, os.SEEK_SET)
    return descriptor
