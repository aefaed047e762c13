"""Tells glibc's allocator when to keep the memory that a process has freed, and when to give it to the system."""

from __future__ import annotations

import asyncio
import ctypes
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

__all__ = ["keep_returning", "return_free_memory", "reuse_large_blocks", "reuse_message_blocks", "share_heap"]

_INTERVAL: Final = 60.0
"""Seconds between two returns. Each takes some milliseconds, in which the process's threads may wait for memory."""

_LONGEST: Final = 600.0
"""Seconds after which a process that is in use returns its free memory all the same."""

# From glibc's malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_MMAP_MAX: Final = -4
_M_ARENA_MAX: Final = -8


def share_heap() -> None:
    """Have all threads to come share one heap. Does nothing without glibc.

    By default gRPC's threads have a heap each, at whose end megabytes stay that `return_free_memory` does not reach.
    """
    with suppress(OSError, AttributeError):
        ctypes.CDLL("libc.so.6").mallopt(_M_ARENA_MAX, 1)


def reuse_message_blocks() -> None:
    """Keep some freed memory for the next messages, whose page faults would hold the GIL. Also does `share_heap`."""
    share_heap()
    with suppress(OSError, AttributeError):
        libc = ctypes.CDLL("libc.so.6")
        libc.mallopt(_M_MMAP_THRESHOLD, 32 * 1024 * 1024)
        libc.mallopt(_M_TRIM_THRESHOLD, 64 * 1024 * 1024)


def reuse_large_blocks() -> None:
    """Keep freed blocks of any size for later ones, until `return_free_memory`. Call it before threads are started.

    By default a large block goes back to the system at once, which then clears each page of the next one. For the
    activations of a forward pass on a CPU that takes up to a fifth of its time. Does nothing without glibc.
    """
    share_heap()  # a thread's own heap takes no block above 64 MiB
    with suppress(OSError, AttributeError):
        libc = ctypes.CDLL("libc.so.6")
        libc.mallopt(_M_MMAP_MAX, 0)
        libc.mallopt(_M_TRIM_THRESHOLD, -1)


def return_free_memory() -> None:
    """Return whole free pages to the system, wherever in the heaps they are. Does nothing without glibc."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL("libc.so.6").malloc_trim(0)


async def keep_returning(idle_seconds: Callable[[], float] = lambda: math.inf) -> None:
    """Return free memory every minute until cancelled: a burst of large messages leaves holes of many megabytes.

    Args:
        idle_seconds: says for how long the process has had no use for it. A return waits until that is a minute, for
            up to ten minutes: the next forward pass would take every page back, one fault at a time.
    """
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(_LONGEST):
                left = _INTERVAL
                while left > 0:
                    await asyncio.sleep(left)
                    left = _INTERVAL - idle_seconds()
        await asyncio.to_thread(return_free_memory)
