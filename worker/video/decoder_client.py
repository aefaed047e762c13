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
from collections.abc import Callable, Iterator
from typing import Any, Final, Generic, TypeVar

import numpy as np
import numpy.typing as npt
from PIL import Image

from zoofleet import errors
from zoofleet._media.image.array_image import ArrayImage
from zoofleet._media.image.reduction import set_original_size
from zoofleet._media.video.yuv import MATRICES, YuvImage
from zoofleet._serving.faults import fault
from zoofleet.errors import InternalError, InvalidMediaError, ResourceExhaustedError, UnavailableError, ZoofleetError
from zoofleet.worker.ffmpeg import decode_file, forkserver
from zoofleet.worker.ffmpeg.decode_file import PLACES, Decoding
from zoofleet.worker.video.frame_cache import share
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

_AHEAD: Final = 2
"""Most frames, or segments, that wait for the event loop beside those in the shared memory."""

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
        min_side: the shorter side in pixels down to which frames may be scaled; None for full size.
        keeps_yuv: whether large frames stay in YUV until their pixels are needed.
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
        min_side: int | None = None,
        keeps_yuv: bool = False,
    ) -> None:
        self._max_pixels = max_pixels
        self._connection, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._input: socket.socket | None = None
        self._closing = threading.Lock()  # or one thread would shut down what another has just opened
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
            place_bytes = -(-max(3 * max_pixels, max_bytes) // mmap.PAGESIZE) * mmap.PAGESIZE
            fix_size(shared, PLACES * place_bytes)
            self._memory = mmap.mmap(shared, 0, prot=mmap.PROT_READ)
            decode = functools.partial(decode_file.run, work, frame_seconds or _FRAME_SECONDS, min_side, keeps_yuv)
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
            self._memory.close()
            with self._closing:
                self._connection.close()
        if not has_ended:
            raise UnavailableError("the video decoder exited unexpectedly")

    def image(self, fields: dict[str, Any]) -> Image.Image:
        """Take a frame's picture out of the fields of its message, so that those are left which `TakenFrame` has."""
        width, height = fields.pop("width"), fields.pop("height")
        full_height, full_width = map(int, fields.pop("original_size"))
        if full_height < height or full_width < width or full_height * full_width > self._max_pixels:
            raise InternalError("the video decoder sent an invalid message")
        matrix, is_full_range = fields.pop("yuv", (None, False))
        if matrix is not None and (matrix not in MATRICES or width % 2 or height % 2):
            raise InternalError("the video decoder sent an invalid message")
        shape = (height, width, 3) if matrix is None else (3 * height // 2, width)
        with self._written(fields.pop("place"), math.prod(shape) if width > 0 else 0) as written:
            pixels = written.reshape(shape).copy()
        image = ArrayImage(pixels) if matrix is None else YuvImage(pixels, matrix, bool(is_full_range))
        return share(set_original_size(image, (full_height, full_width)))

    def data(self, fields: dict[str, Any]) -> bytes:
        """Take the bytes that came with a message out of its fields."""
        with self._written(fields.pop("place"), fields.pop("size")) as data:
            return data.tobytes()

    @contextlib.contextmanager
    def _written(self, place: int, size: int) -> Iterator[npt.NDArray[np.uint8]]:
        """Give the block the first bytes of a place, which is free again after it."""
        place_bytes = len(self._memory) // PLACES
        if not (0 <= place < PLACES and 0 < size <= place_bytes):
            raise InternalError("the video decoder sent an invalid message")
        yield np.frombuffer(self._memory, np.uint8, size, place * place_bytes)
        with contextlib.suppress(OSError):  # it has ended
            self._connection.send(bytes([place]))

    def _receive(self) -> bytes:
        try:
            return self._connection.recv(_MESSAGE_BYTES)
        except ConnectionResetError:  # the process has not read all that was sent to it; what it has sent is there
            return self._connection.recv(_MESSAGE_BYTES)


class DecoderThread(Generic[_T]):
    """A thread that takes what a process makes of a video, in order. `close` it in the end.

    Args:
        process: the process.

    Attributes:
        decoded_count: number of frames decoded so far, or left out because no task takes them.
    """

    def __init__(self, process: DecoderProcess) -> None:
        self.decoded_count = 0
        self._process = process
        self._loop = asyncio.get_running_loop()
        self._decoded: asyncio.Queue[_T | ZoofleetError | None] = asyncio.Queue()
        self._places = threading.Semaphore(_AHEAD)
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
    process = DecoderProcess(work, max_pixels, clip, frame_seconds=_CLIP_SECONDS, min_side=min_side)
    with contextlib.closing(process):
        for kind, _, fields in process.messages():
            if kind == "frame":
                yield process.image(fields)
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
