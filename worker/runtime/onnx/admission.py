"""Decides how many calls an ONNX model's process runs at once. A call's size is its number of input values."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

__all__ = ["Admission"]

_UNMEASURED_CALLS: Final = 2
"""The calls that run at once until their memory has been measured."""

_SAFETY_FACTOR: Final = 2
"""Memory is measured between calls, so a call is assumed to need this many times as much."""

_RECENT_CALLS: Final = 16

_BACKOFF_SECONDS: Final = 300.0
"""How long fewer calls run after memory has run out. One bad item can cause that, so it must not last."""


@dataclass(eq=False, slots=True)
class _Turn:
    """A call that waits or runs. `channel` is its index, once `admitted` is set."""

    size: int
    is_exclusive: bool
    channel: int = -1
    admitted: threading.Event = field(default_factory=threading.Event)


class Admission:
    """Gives calls a channel in the order of their arrival, while they fit into memory. Thread-safe.

    Attributes:
        peak: the largest total size that has run at once in the current process.
    """

    def __init__(self, channels: int, *, is_measured: bool) -> None:
        self.peak = 0
        self._lock = threading.Lock()
        self._free = list(range(channels))  # a stack, so that few channels have a workspace
        self._channels = channels
        self._waiting: deque[_Turn] = deque()
        self._running_size = 0
        self._is_exclusive = False
        self._recent = deque([1], maxlen=_RECENT_CALLS)
        self._capacity = None if is_measured else math.inf
        self._ceiling, self._ceiling_until = 0, 0.0

    @property
    def running(self) -> int:
        """The number of calls that have a channel."""
        return self._channels - len(self._free)

    @property
    def max_calls(self) -> int:
        """How many calls like the largest recent one may run at once. At least 1."""
        with self._lock:
            return max(int(min(self._limit() / max(self._recent), self._channels)), 1)

    @contextlib.contextmanager
    def turn(self, size: int, deadline: float, *, is_exclusive: bool, is_next: bool = False) -> Iterator[int]:
        """Yield a channel's index, or raise TimeoutError at a monotonic time. An exclusive call runs alone."""
        turn = _Turn(max(size, 1), is_exclusive)
        with self._lock:
            self._recent.append(turn.size)
            self._waiting.insert(0 if is_next else len(self._waiting), turn)
            self._admit()
        try:
            if not turn.admitted.wait(deadline - time.monotonic()):
                raise TimeoutError
            yield turn.channel
        finally:
            with self._lock:
                if turn.admitted.is_set():
                    self._free.append(turn.channel)
                    self._running_size -= turn.size
                else:
                    self._waiting.remove(turn)
                self._admit()

    def measure(self, used_bytes: int, free_bytes: int) -> None:
        """Record what the process has taken for its calls, which it keeps, and how much more it may take."""
        with self._lock:
            self._capacity = self.peak * (1 + max(free_bytes, 0) / (_SAFETY_FACTOR * max(used_bytes, 1)))

    def back_off(self, size: int) -> None:
        """Admit half of a total size that did not fit into memory, for a while."""
        with self._lock:
            self._ceiling, self._ceiling_until = size // 2, time.monotonic() + _BACKOFF_SECONDS

    def reset_peak(self) -> None:
        """Note that a new process has started."""
        with self._lock:
            self.peak = self._running_size

    def _limit(self) -> float:
        capacity = _UNMEASURED_CALLS * max(self._recent) if self._capacity is None else self._capacity
        return min(capacity, self._ceiling) if time.monotonic() < self._ceiling_until else capacity

    def _admit(self) -> None:
        while self._waiting and self._free:
            turn = self._waiting[0]
            size = self._running_size + turn.size
            if self.running and (self._is_exclusive or turn.is_exclusive or size > self._limit()):
                return
            self._running_size, self._is_exclusive, self.peak = size, turn.is_exclusive, max(self.peak, size)
            turn.channel = self._free.pop()
            self._waiting.popleft().admitted.set()
