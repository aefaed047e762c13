"""Streams the members of tar shards, as WebDataset uses them, and continues past damaged headers."""

from __future__ import annotations

import bz2
import gzip
import lzma
import re
import tarfile
import zlib
from collections import Counter
from collections.abc import Iterator
from itertools import count
from typing import Any, BinaryIO, Final, cast

from zoofleet._media.discovery import HEAD_BYTES, FileKind, kind_of
from zoofleet._wire.limits import item_too_large
from zoofleet.errors import DataLossError, InvalidArgumentError, ZoofleetError
from zoofleet.scheduler.manifests.formats.members import Member

TAR_SUFFIXES: Final = (".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")

_DECOMPRESSORS: Final[dict[bytes, Any]] = {b"\x1f\x8b": gzip.open, b"BZh.1AY&SY": bz2.open, b"\xfd7zXZ": lzma.open}
_DAMAGE: Final = (
    tarfile.TarError,
    EOFError,
    OSError,
    ValueError,
    IndexError,
    RecursionError,
    zlib.error,
    lzma.LZMAError,
)
_MAX_HEADER_BYTES: Final = 1024 * 1024


def read_tar(file: BinaryIO, start: int, wanted: FileKind, max_bytes: int) -> Iterator[Member]:
    """Yield the files of an archive from position `start` on. Only `wanted` files of up to `max_bytes` are read.

    Raises:
        ZoofleetError: the storage has failed. Damage is not raised, but yielded.
    """
    magic = file.read(10)
    file.seek(0)
    opener = next((opener for pattern, opener in _DECOMPRESSORS.items() if re.match(pattern, magic)), None)
    stream = _Stream(opener(file) if opener else file)
    positions, last = count(), ""
    names: Counter[int] = Counter()

    def damage(problem: str) -> Member:
        position = next(positions)
        return Member(position, f"#{position}", DataLossError(problem))

    def after() -> str:
        return f"after {last!r}" if last else "from the start"

    reading = ""
    try:
        # Without ignore_zeros, tarfile takes a damaged header for the end of the archive.
        with tarfile.TarFile(fileobj=cast(BinaryIO, stream), ignore_zeros=True, encoding="utf-8") as archive:
            while (info := archive.next()) is not None:
                cast(Any, archive).members.clear()  # tarfile keeps every header
                name = _name_of(info)
                if stream.found_garbage:
                    lost = damage(f"members {after()} and before {name!r} are unreadable")
                    if lost.position >= start:
                        yield lost
                stream.expect_media(max_bytes)
                if not info.isdir():
                    names[hash(name)] += 1
                    reading, copies = name, names[hash(name)]
                    if (position := next(positions)) >= start:
                        item_id = f"/{name}" if copies == 1 else f"/{name}#{copies}"
                        yield Member(position, item_id, _content(archive, info, name, wanted, max_bytes))
                    last, reading = name, ""
                stream.expect_header()
        if stream.found_garbage or not stream.found_end:
            what = "the archive is truncated or damaged" if last else "the file is not a tar archive"
            yield damage(f"{what}; members {after()} are unreadable")
    except ZoofleetError:
        raise
    except _DAMAGE as error:
        if reading:
            problem = f"{reading!r} and all later members are unreadable: {error}"
            yield Member(position, f"/{reading}", DataLossError(problem))
        else:
            yield damage(f"members {after()} are unreadable: {error}")


def _name_of(info: tarfile.TarInfo) -> str:
    """Return a member's path without a leading `./` or `/`. Bytes that are not UTF-8 are escaped."""
    path = info.name.encode(errors="surrogateescape").decode(errors="backslashreplace")
    return "/".join(part for part in path.split("/") if part not in ("", "."))


def _content(
    archive: tarfile.TarFile, info: tarfile.TarInfo, name: str, wanted: FileKind, max_bytes: int
) -> bytes | FileKind | ZoofleetError:
    if "/." in f"/{name}".replace("/../", "/"):
        return FileKind.HIDDEN
    kind = kind_of(name)
    if kind not in (wanted, None):
        return kind
    if kind and (info.islnk() or info.issym()):
        return InvalidArgumentError(
            f"the member is a link to {info.linkname[:200]!r}; create the shard with tar --dereference "
            "--hard-dereference"
        )
    file = archive.extractfile(info) if info.isfile() else None
    if file is None:
        return FileKind.UNSUPPORTED
    head = b"" if kind else file.read(HEAD_BYTES)
    if not kind and (kind := kind_of(name, lambda _: head)) is not wanted:
        return kind or FileKind.UNSUPPORTED
    return item_too_large(info.size, max_bytes) if info.size > max_bytes else head + file.read()


class _Stream:
    """The file that tarfile reads. It notes what tarfile passes over on its way to the next header.

    Attributes:
        found_garbage: whether the first block with data was not a header.
        found_end: whether there was a block of zeros, which ends an archive.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.seek, self.tell = file.seek, file.tell
        self.expect_header()

    def expect_header(self) -> None:
        self.found_garbage = self.found_end = False
        self._is_searching, self._max_read = True, _MAX_HEADER_BYTES

    def expect_media(self, max_bytes: int) -> None:
        self._is_searching, self._max_read = False, max(max_bytes, _MAX_HEADER_BYTES)

    def seekable(self) -> bool:
        return True

    def read(self, size: int) -> bytes:
        if not 0 <= size <= self._max_read:
            raise tarfile.ReadError(f"a header claims {size} bytes")
        data = self._file.read(size)
        if self._is_searching and size == tarfile.BLOCKSIZE and data:
            if data.count(0) == tarfile.BLOCKSIZE:
                self.found_end = True
                return data
            self._is_searching = False
            try:
                tarfile.TarInfo.frombuf(data, "utf-8", "surrogateescape")
            except tarfile.HeaderError:
                self.found_garbage = True
        return data
