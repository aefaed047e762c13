"""Reads one version of an object in blocks, and undoes its Content-Encoding."""

from __future__ import annotations

import gzip
import io
import zlib
from collections.abc import Callable
from typing import IO, Final

from zoofleet._storage.bucket_requests import Block
from zoofleet._storage.calls import progress
from zoofleet._storage.uris import shown, too_large
from zoofleet.errors import CredentialsError, InvalidArgumentError, PermissionDeniedError, UnavailableError

FIRST_BYTES: Final = 64 * 1024
"""What opening an object reads. Many callers want only its size or its header."""

_BLOCK_BYTES: Final = 8 * 1024 * 1024


class ObjectReader(io.RawIOBase):
    """An open object. Reading raises UnavailableError if it has been replaced.

    Args:
        uri: its URI, for errors.
        first: its first bytes.
        get: returns a block, given its offset and size.
    """

    def __init__(self, uri: str, first: Block, get: Callable[[int, int], Block]) -> None:
        self._uri = uri
        self._get = get
        self._block = first
        self._start = self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        if (position := offset + (0, self._position, self._block.size)[whence]) < 0:
            raise ValueError("seek before the start of the file")
        self._position = position
        return position

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        if self._position >= self._block.size:
            return 0
        if not 0 <= self._position - self._start < len(self._block.data):
            self._fetch()
        data = memoryview(self._block.data)[self._position - self._start :][: len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _fetch(self) -> None:
        try:
            block = self._get(self._position, _BLOCK_BYTES)
        except PermissionDeniedError as error:  # it was readable a moment ago
            raise CredentialsError(str(error)) from None
        if (block.version, block.size) != (self._block.version, self._block.size) or not block.data:
            raise UnavailableError(f"{shown(self._uri)} was replaced while it was being read")
        self._block, self._start = block, self._position


def is_encoded(uri: str, first: Block) -> bool:
    """Return whether an object needs `decode`. Raises InvalidArgumentError for an encoding other than gzip."""
    if first.encoding in ("br", "deflate", "zstd"):
        raise InvalidArgumentError(f"{shown(uri)} has Content-Encoding {first.encoding!r}; accepted: gzip, or none")
    # Upload tools also set the header for files that are meant to stay compressed.
    return "gzip" in first.encoding and first.data.startswith(b"\x1f\x8b") and not uri.endswith((".gz", ".tgz"))


def decode(uri: str, stored: IO[bytes], into: IO[bytes], max_bytes: int, limit: str) -> None:
    """Decompress an object into a file. Raises ItemTooLargeError, which names `limit`, above `max_bytes`."""
    try:
        with gzip.GzipFile(fileobj=stored) as content:
            while data := content.read(_BLOCK_BYTES):
                progress()
                if into.tell() + len(data) > max_bytes:
                    raise too_large(uri, max_bytes, limit)
                into.write(data)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise InvalidArgumentError(f"{shown(uri)} does not match its Content-Encoding 'gzip': {error}") from None
