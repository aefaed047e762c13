"""Lets an engine whose thread count is fixed follow a batch's width. ONNX models' processes use it, so it has no torch.

A batch's *width* is the number of CPU threads that it may compute on.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from zoofleet._serving.host_memory import host_memory

__all__ = ["ByWidth"]

_log: Final = logging.getLogger(__name__)

_MAX_WIDE: Final = 4
"""Maximum sessions with several threads. Each has its own copy of the weights."""

_FREE_COPIES: Final = 8
"""Another session opens only if the host has free memory for this many copies of the weights."""

_Session = TypeVar("_Session")


class ByWidth(Generic[_Session]):
    """The sessions of one model in ONNX Runtime or OpenVINO. Any thread may use it.

    All batches of width 1 share one session. A wider batch gets a session to itself, or uses the shared one. A wide
    session opens in the background once batches have run without it for as long as opening takes, so a busy worker
    never pays for one.

    Args:
        open_session: opens a session that computes each call on the given number of threads.
        nbytes: the size of the model's weights.

    Attributes:
        narrow: the session that computes each call on one thread.
    """

    def __init__(self, open_session: Callable[[int], _Session], nbytes: int) -> None:
        began = time.monotonic()
        self.narrow = open_session(1)
        self._open_seconds = time.monotonic() - began
        self._open_session = open_session
        self._nbytes = nbytes
        self._lock = threading.Lock()
        self._idle: list[tuple[int, _Session]] = []  # with their threads, least recently used first
        self._wide_count = 0
        self._missed_seconds = 0.0
        self._may_open = True

    @contextlib.contextmanager
    def use(self, width: int) -> Iterator[_Session]:
        """Lend the widest available session that has at most `width` threads."""
        if width == 1:
            yield self.narrow
            return
        with self._lock:
            wide = max((each for each in self._idle if each[0] <= width), key=lambda each: each[0], default=None)
            self._idle = [each for each in self._idle if each is not wide]
        (threads, session), began = wide or (1, self.narrow), time.monotonic()
        try:
            yield session
        finally:
            with self._lock:
                if wide is not None:
                    self._idle.append(wide)
                if threads < width:
                    self._note_miss(width, time.monotonic() - began)

    def _note_miss(self, width: int, seconds: float) -> None:
        self._missed_seconds += seconds
        if not self._may_open or self._missed_seconds < self._open_seconds:
            return
        self._missed_seconds = 0.0
        used, total = host_memory()
        if total - used < _FREE_COPIES * self._nbytes:
            return
        if self._wide_count == _MAX_WIDE:
            if not self._idle or self._idle[0][0] == width:
                return
            del self._idle[0]
            self._wide_count -= 1
        self._may_open = False
        # Not a daemon, because an engine may crash if the interpreter exits during a call.
        threading.Thread(target=self._open, args=(width,), name="widen", daemon=False).start()

    def _open(self, width: int) -> None:
        try:
            session = self._open_session(width)
        except Exception as error:  # noqa: BLE001 - the open sessions still work, so only stop opening more
            _log.warning("cannot open a session with %d threads, so single calls use fewer: %s", width, error)
            return
        with self._lock:
            self._idle.append((width, session))
            self._wide_count += 1
            self._missed_seconds, self._may_open = 0.0, True
