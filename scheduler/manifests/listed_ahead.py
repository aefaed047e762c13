"""Keeps the files of a bucket that were counted ahead of the reader, so that a prefix is listed once."""

from __future__ import annotations

import json
import threading
import zlib
from collections.abc import Callable, Iterator
from typing import Final, TypeAlias

from zoofleet._storage.calls import progress
from zoofleet._storage.uris import Listed

Entry: TypeAlias = tuple[str, str]
"""A file's URI, and the `FileKind` as which it is skipped, or "" if it is an item."""

_Source: TypeAlias = Callable[[str], Iterator[Entry]]

_BLOCK_FILES: Final = 1024
_KEPT_BLOCKS: Final = 32
"""Blocks that stay after the reader has passed them, because it starts again at the last item that it has queued."""

_JOB_BYTES: Final = 32 * 1024 * 1024
_ALL_BYTES: Final = 128 * 1024 * 1024
"""Compressed bytes above which one job, or any job of a scheduler, lists no further ahead."""


class ListedAhead:
    """One listing that a reader and a survey advance, each in its own thread. Methods raise what `source` raises.

    Args:
        source: lists the entries after a URI, or all if that is empty.
        listings: the scheduler's open listings by job, which share a memory limit.
    """

    def __init__(self, source: _Source, listings: dict[str, ListedAhead]) -> None:
        self._source = source
        self._listings = listings
        self._spool: _Spool | None = None

    @property
    def item_count(self) -> int:
        """The manifest's items up to the last entry that was listed."""
        return self._spool.item_count if self._spool else 0

    @property
    def size(self) -> int:
        """The bytes that it keeps."""
        return self._spool.size if self._spool else 0

    @property
    def can_advance(self) -> bool:
        """Whether the reader has started, and there are further entries and memory for them."""
        total = sum(each.size for each in self._listings.copy().values())
        has_memory = self.size < _JOB_BYTES and total < _ALL_BYTES
        return has_memory and self._spool is not None and not self._spool.is_complete

    def advance(self) -> None:
        """List ahead of the reader while that is possible."""
        while self.can_advance and (spool := self._spool) is not None:
            progress()
            for _ in range(_BLOCK_FILES):
                spool.list_up_to(spool.count)

    def read(self, after: str, item_count: int) -> Iterator[Entry]:
        """Yield the entries after a URI, up to which the manifest has `item_count` items."""
        spool = self._spool
        if spool is None or (position := spool.position_after(after)) is None:
            spool = self._spool = _Spool(self._source, after, item_count)
            position = 0
        while True:
            progress()  # an abandoned reader must not drop what its successor needs
            spool.list_up_to(position)
            if not (entries := spool.take(position)):
                return
            yield from entries
            position += len(entries)

    def peek(self, after: str) -> Iterator[Entry]:
        """Yield the entries after a URI, and keep them for other callers while there is memory for them."""
        spool = self._spool
        if spool is None or (spool.is_complete and spool.position_after(after) is None):
            spool = self._spool = _Spool(self._source, after, 0)
        position = spool.position_after(after)
        while position is not None:
            progress()
            if spool is self._spool and self.can_advance:
                spool.list_up_to(position)
            if entries := spool.kept(position):
                yield from entries
                after, position = entries[-1][0], position + len(entries)
            elif spool.is_complete and position == spool.count:
                return
            else:
                break
        yield from self._source(after)


class _Spool:
    """The entries after a URI, numbered from 0. Full blocks are compressed."""

    def __init__(self, source: _Source, after: str, item_count: int) -> None:
        self.count = self.size = 0
        self.item_count = item_count
        self.is_complete = False
        self._source = source
        self._entries: Iterator[Entry] | None = None
        self._last = after
        self._blocks: dict[int, bytes] = {}
        self._tail: list[Entry] = []
        self._starts = {0: after}
        """For each block that is kept, and for the tail, the URI that precedes it."""
        self._changed = threading.Condition()
        self._is_listing = False

    def position_after(self, uri: str) -> int | None:
        """Return the number of the entry that follows a URI, or None if that is not kept."""
        with self._changed:
            if (block := max((each for each, start in self._starts.items() if start <= uri), default=None)) is None:
                return None
            uris = [self._starts[block], *(entry[0] for entry in self._block(block))]
            return block * _BLOCK_FILES + uris.index(uri) if uri in uris else None

    def take(self, position: int) -> list[Entry]:
        """Return the listed entries from a number to the end of its block, and drop those far behind."""
        block, place = divmod(position, _BLOCK_FILES)
        with self._changed:
            while (oldest := next(iter(self._starts))) < block - _KEPT_BLOCKS:
                del self._starts[oldest]
                self.size -= len(self._blocks.pop(oldest))
            return self._block(block, place)

    def kept(self, position: int) -> list[Entry]:
        """Return the listed entries from a number to the end of its block, or none if that was dropped."""
        block, place = divmod(position, _BLOCK_FILES)
        with self._changed:
            return self._block(block, place) if block in self._starts else []

    def _block(self, number: int, start: int = 0) -> list[Entry]:
        if number == self.count // _BLOCK_FILES:
            return self._tail[start:]
        rows = json.loads(zlib.decompress(self._blocks[number]))
        return [(Listed(uri, version), kind) for uri, version, kind in rows[start:]]

    def list_up_to(self, position: int) -> None:
        """Return once the entry with a number, which is at most `count`, is listed, or the listing has ended."""
        with self._changed:
            while self._is_listing and self.count <= position:
                self._changed.wait(0.5)
                progress()
            if self.count > position or self.is_complete:
                return
            self._is_listing = True
        try:
            entries, self._entries = self._entries or self._source(self._last), None  # an error ends the iterator
            entry = next(entries, None)
            self._entries = entries
            with self._changed:
                self._add(entry)
        finally:
            with self._changed:
                self._is_listing = False
                self._changed.notify_all()

    def _add(self, entry: Entry | None) -> None:
        if entry is None:
            self.is_complete = True
            return
        self._tail.append(entry)
        self._last = entry[0]
        self.count += 1
        self.item_count += not entry[1]
        if len(self._tail) == _BLOCK_FILES:
            rows = [(uri, getattr(uri, "version", ""), kind) for uri, kind in self._tail]
            following = self.count // _BLOCK_FILES
            data = self._blocks[following - 1] = zlib.compress(json.dumps(rows).encode(), 1)
            self._starts[following], self._tail = self._last, []
            self.size += len(data)
