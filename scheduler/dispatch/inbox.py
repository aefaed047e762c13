"""Stores the attachments of a worker's call as they arrive."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from zoofleet._values.attachments import FileJoiner, FilePart

_WRITES: Final = 16
_BYTES: Final = 16 * 1024 * 1024
"""The files that are being written, or their bytes, above which the call is not read, so that the worker waits."""


class Inbox:
    """Passes the name and blocks of each file to `write`, a few at a time. Its methods raise what that raises."""

    def __init__(self, write: Callable[[str, Sequence[memoryview]], Awaitable[None]]) -> None:
        self._write = write
        self._joiner = FileJoiner()
        self._writing: deque[tuple[asyncio.Future[None], int]] = deque()

    async def add(self, part: FilePart) -> None:
        """Take the next part of a file."""
        if blocks := self._joiner.add(part):
            self._writing.append((asyncio.ensure_future(self._write(part.name, blocks)), sum(map(len, blocks))))
        while len(self._writing) > _WRITES or sum(size for _, size in self._writing) > _BYTES:
            await self._writing.popleft()[0]

    async def flush(self) -> None:
        """Wait until all files are stored. Only then may a result refer to them."""
        while self._writing:
            await self._writing.popleft()[0]

    def close(self) -> None:
        """Abandon the remaining files."""
        for write, _ in self._writing:
            if not write.cancel() and not write.cancelled():
                write.exception()  # or asyncio would log it
