"""Reads the local files of a run of items, in one thread unless they are slow."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from typing import Final, TypeVar

from zoofleet._storage.storage import Storage
from zoofleet.worker.engine.items import EncodedItem
from zoofleet.worker.engine.work import Work

_Work = TypeVar("_Work", bound=Work)

_SLOW_SECONDS: Final = 0.05
"""After this time, each remaining file gets its own thread: it is on a network disk, or waits behind one that hangs."""


async def read_files(
    run: Sequence[tuple[_Work, Storage, Sequence[str]]],
    max_bytes: int,
    threads: Executor,
    deliver: Callable[[Sequence[tuple[_Work, EncodedItem | None]]], None],
) -> None:
    """Read each work's URIs, and deliver the items in few groups. One that is too large or unreadable is None."""
    waiting = deque(run)
    read: deque[tuple[_Work, EncodedItem | None]] = deque()

    def drain() -> None:
        with suppress(IndexError):  # none is left
            while True:
                work, storage, uris = waiting.popleft()
                read.append((work, None if work.cancelled else _read(storage, uris, max_bytes)))

    loop = asyncio.get_running_loop()
    reading = {loop.run_in_executor(threads, drain)}
    while reading:
        _, reading = await asyncio.wait(reading, timeout=_SLOW_SECONDS)
        deliver([read.popleft() for _ in range(len(read))])
        if len(reading) <= len(waiting):
            reading |= {loop.run_in_executor(threads, drain) for _ in range(len(waiting))}


def _read(storage: Storage, uris: Sequence[str], max_bytes: int) -> EncodedItem | None:
    try:
        return EncodedItem([storage.read(uri, max_bytes) for uri in uris])
    except Exception:  # noqa: BLE001 - the caller reads it again, and reports the error
        return None
