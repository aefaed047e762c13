"""The frames of a live source, whose results must come in time: what the models cannot follow is dropped."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from zoofleet._storage.calls import in_thread
from zoofleet._storage.camera_logins import refusal_status
from zoofleet._storage.storage import Storage
from zoofleet._wire.backoff import backoff
from zoofleet.errors import SourceUnavailableError, UnavailableError, ZoofleetError
from zoofleet.v1 import vision_pb2
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.ffmpeg.decode_file import Framing
from zoofleet.worker.ffmpeg.decode_live import decode_live
from zoofleet.worker.video.decoder_client import as_error
from zoofleet.worker.video.frames import MAX_PIXELS, STARTED_FRAMES, TakenFrame, VideoFrames

__all__ = ["LiveFrames"]

_AWAY_SECONDS: Final = 300.0
"""How long a source may be away before it is given up: cameras restart."""

_FIRST_PAUSE: Final = 0.25
_LONGEST_PAUSE: Final = 10.0
"""Seconds between attempts to connect again."""

_AIM: Final = 0.65
"""Share of the greatest delay that is planned with, since no two batches take the same time."""


class LiveFrames(VideoFrames):
    """Decodes a live source as it comes. `close` it in the end.

    A frame whose results would come too late is dropped, which are always the oldest that wait. Where even decoding
    cannot follow, it goes on at the next frame that needs no others.

    Args:
        config: the worker's settings, for its limits.
        options: what each task does in the video.
        max_delay: seconds after a frame's arrival in which its results should come.
        is_remote: whether FFmpeg connects to the source (RTSP), instead of being given its bytes.
        is_camera: whether the source is a camera, and not a client.
        reconnects: whether to connect again when an RTSP source is lost.
        fingerprint: the SHA-256 of an `rtsps` source's certificate; empty to verify it.
        framing: see `DecodedFrames`.

    Attributes:
        dropped_count: number of frames dropped so far that a task would have taken.
    """

    def __init__(
        self,
        config: WorkerConfig,
        options: Sequence[vision_pb2.VideoTaskOptions],
        max_delay: float,
        *,
        is_remote: bool,
        is_camera: bool,
        reconnects: bool = True,
        fingerprint: str = "",
        framing: Framing | None = None,
    ) -> None:
        self._max_delay = max_delay
        self._reconnects = reconnects
        self._fingerprint = fingerprint
        self._lost: asyncio.Future[ZoofleetError]
        self._skipped_count = 0
        """Frames that the decoder dropped."""
        self._unwanted_count = 0
        """Frames that were dropped while they waited for the models."""
        self._told_count = 0
        """Frames dropped up to the last one that was given."""
        self._starts: deque[float] = deque()
        """When the work began on each frame that is worked on."""
        self._last_finish = 0.0
        self._paces: deque[float] = deque(maxlen=STARTED_FRAMES)
        """Seconds that each of the last frames took beyond the one before it."""
        super().__init__(
            config,
            options,
            decode_live,
            framing=framing,
            max_delay=max_delay,
            is_remote=is_remote,
            is_camera=is_camera,
        )

    @property
    def dropped_count(self) -> int:
        """Number of frames dropped that a task would have taken."""
        return self._skipped_count + self._unwanted_count

    async def fetch(self, storage: Storage, uri: str) -> None:
        """Watch a source until it is lost.

        Raises:
            InvalidMediaError: the source refuses, or is no video.
            SourceUnavailableError: it does not answer, has ended, or was away for too long.
            ZoofleetError: whatever `Storage.relay` raises.
        """
        try:
            await (self._read_http(storage, uri) if storage.is_web(uri) else self._relay_rtsp(storage, uri))
        except UnavailableError as error:
            raise SourceUnavailableError(str(error)) from None

    async def _read_http(self, storage: Storage, uri: str) -> None:
        def put(data: bytes) -> None:
            asyncio.run_coroutine_threadsafe(self._process.put(data), self._loop).result()

        await in_thread(lambda: storage.watch(uri, put))
        raise UnavailableError("the source has ended")

    async def _relay_rtsp(self, storage: Storage, uri: str) -> None:
        given_up_at = -math.inf
        while True:
            count = self.decoded_count
            try:
                async with storage.relay(uri, self._fingerprint) as url:
                    self._lost = self._loop.create_future()
                    await self._process.put(url.encode())
                    error = await self._lost
            except UnavailableError as raised:
                error = raised
            if self.decoded_count > count:
                given_up_at = time.monotonic() + _AWAY_SECONDS
                pauses = backoff(_FIRST_PAUSE, _LONGEST_PAUSE, jitter=0.5)
            if not self._reconnects or time.monotonic() > given_up_at or refusal_status(str(error)):
                raise error
            await asyncio.sleep(next(pauses))

    def finish(self, *, is_typical: bool = True) -> None:
        """Say that the work on the oldest frame that `__aiter__` gave is done, and whether all its models ran."""
        now, start = time.monotonic(), self._starts.popleft()
        if is_typical or not self._paces:  # the pace must hold when motion resumes
            self._paces.append(now - max(start, self._last_finish))
        self._last_finish = now
        super().finish()

    def _with_runs(self, framing: Framing, *, bulk: bool) -> Framing:
        """Send each frame at once, and copy it, because it may wait in line or become a snapshot."""
        return replace(framing, may_lend=False)

    async def next(self) -> list[TakenFrame] | None:
        """Return the next frame whose results can still come in time, as a run. None after the last one."""
        while True:
            run = await self._decoded.get()
            while self._starts and not self._paces:  # nobody knows yet how long the models take
                await self._wait()
            if not isinstance(run, list):
                if run is None:
                    return None
                raise run
            (frame,) = run
            now = time.monotonic()
            pace = sum(self._paces) / len(self._paces) if self._paces else 0.0
            is_in_time = now + pace * (len(self._starts) + 1) <= frame.received + _AIM * self._max_delay
            if is_in_time or not (self._starts or self._decoded.qsize()):
                self._starts.append(now)
                dropped = frame.dropped_count + self._unwanted_count
                frame.dropped_count = dropped - self._told_count
                self._told_count = dropped
                return run
            self._unwanted_count += 1

    def _hear(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "skipped":
            self._skipped_count = fields["count"]
        elif kind == "lost":
            self._post(self._tell_lost, as_error(fields["error"]))
        else:
            super()._hear(kind, fields)

    def _hear_run(self, fields: dict[str, Any]) -> None:
        for frame in self._run_of(fields):
            self._post(self._wait_in_line, frame)

    def _wait_in_line(self, frame: TakenFrame) -> None:
        """Have a frame wait for the models, and drop the oldest ones where they would take too much memory."""
        while self._decoded.qsize() * math.prod(frame.stack.size) > MAX_PIXELS:
            self._decoded.get_nowait()
            self._unwanted_count += 1
        self._decoded.put_nowait([frame])

    def _tell_lost(self, error: ZoofleetError) -> None:
        if not self._lost.done():
            self._lost.set_result(error)
