"""Streams the members of tar shards, as WebDataset uses them, and continues past damaged headers."""

from __future__ import annotations

import lzma
import tarfile
import zlib
from collections.abc import Iterator
from itertools import count
from typing import Any, BinaryIO, Final, cast

from zoofleet._inputs.formats.choices import MAX_COLUMN_BYTES, Choices
from zoofleet._inputs.formats.compressed import decompressed, skip
from zoofleet._inputs.formats.members import Member, Repeats
from zoofleet._inputs.formats.samples import Samples, split_name
from zoofleet._media.discovery import HEAD_BYTES, FileKind, is_hidden, kind_of
from zoofleet._storage.calls import progress
from zoofleet._wire.limits import item_too_large
from zoofleet.errors import DataLossError, InvalidArgumentError, ZoofleetError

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
_MAX_GLOBAL_FIELDS: Final = 64
_MIN_GAP_BYTES: Final = 32 * 1024 * 1024
"""Padding that a compressed archive may have between two members, or after the last."""


def read_tar(file: BinaryIO, start: int, max_bytes: int, choices: Choices) -> Iterator[Member]:
    """Yield the files of an archive from position `start` on. Only chosen files of up to `max_bytes` are read.

    Raises:
        ChoiceError: the job's options do not fit a tar shard.
        ZoofleetError: the storage has failed. Damage is not raised, but yielded.
    """
    choices.require_none("a tar shard", image=True)
    samples = Samples(choices, max_bytes)
    for member in _members(_Stream(file, max_bytes), start, max_bytes, choices, samples):
        if isinstance(member.content, DataLossError):
            yield from samples.begin("")
        yield member
    yield from samples.begin("")


def _members(stream: _Stream, start: int, max_bytes: int, choices: Choices, samples: Samples) -> Iterator[Member]:
    positions, last = count(), ""
    repeats = Repeats()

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
                if len(archive.pax_headers) > _MAX_GLOBAL_FIELDS:  # tarfile keeps them, and copies them for each member
                    raise tarfile.ReadError(f"it has more than {_MAX_GLOBAL_FIELDS} global header fields")
                stream.expect_media()
                if not info.isdir():
                    reading, position, kind = name, next(positions), _kind(name, choices)
                    copies = repeats.add(name) if kind in (choices.wanted, None) else 1
                    suffix = None if kind is FileKind.HIDDEN or not info.isfile() else samples.suffix_of(name)
                    if kind is not FileKind.HIDDEN:
                        yield from samples.begin(name)
                    if suffix is not None:
                        data = None if info.size > MAX_COLUMN_BYTES else cast(Any, archive.extractfile(info)).read()
                        yield from samples.add_value(name, suffix, data)
                    elif position >= start:
                        item_id = f"/{name}" if copies == 1 else f"/{name}#{copies}"
                        content = _content(archive, info, kind, choices.wanted, max_bytes, samples)
                        offset = 0 if stream.is_compressed or info.issparse() else info.offset_data
                        yield from samples.add(Member(position, item_id, content, offset=offset), name)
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


def _kind(name: str, choices: Choices) -> FileKind | None:
    """Return what a member is; None if its name does not tell."""
    if is_hidden(f"/{name}".replace("/../", "/")):
        return FileKind.HIDDEN
    kind = kind_of(name)
    if choices.suffixes and kind in (choices.wanted, None) and split_name(name)[1] not in choices.suffixes:
        return FileKind.OTHER_SUFFIX
    return kind


def _content(
    archive: tarfile.TarFile,
    info: tarfile.TarInfo,
    kind: FileKind | None,
    wanted: FileKind,
    max_bytes: int,
    samples: Samples,
) -> bytes | FileKind | ZoofleetError:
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
    if not kind and (kind := kind_of("", lambda _: head)) is not wanted:
        return kind or FileKind.UNSUPPORTED
    if info.size > max_bytes:
        return item_too_large(info.size, max_bytes)
    samples.reserve(info.size)
    return head + file.read()


class _Stream:
    """The file that tarfile reads. It notes what tarfile passes over on its way to the next header.

    Attributes:
        found_garbage: whether the first block with data was not a header.
        found_end: whether there was a block of zeros, which ends an archive.
        is_compressed: whether offsets are those of decompressed bytes.
    """

    def __init__(self, file: BinaryIO, max_bytes: int) -> None:
        self._file = file
        self._inner = decompressed(file)
        self.is_compressed = self._inner is not None
        self._max_bytes = max_bytes
        self._at = 0
        self.expect_header()

    def expect_header(self) -> None:
        self.found_garbage = self.found_end = False
        self._is_searching, self._max_read = True, _MAX_HEADER_BYTES
        # After a damaged header, the search passes over that member's data.
        self._gap_left = max(self._max_bytes, _MIN_GAP_BYTES)
        self._header_left: float = 4 * _MAX_HEADER_BYTES

    def expect_media(self) -> None:
        self._is_searching = self.found_garbage = False
        self._max_read = max(self._max_bytes, _MAX_HEADER_BYTES)
        self._header_left = float("inf")

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._at

    def seek(self, offset: int) -> int:
        if self._inner is None:
            self._file.seek(offset)
        elif offset < self._at:
            raise tarfile.ReadError("a header points backwards")
        else:
            skip(self._inner, offset - self._at)
        self._at = offset
        return offset

    def read(self, size: int) -> bytes:
        if not 0 <= size <= self._max_read:
            raise tarfile.ReadError(f"a header claims {size} bytes")
        progress()
        data = (self._inner or self._file).read(size)
        self._at += len(data)
        if self._is_searching or (self.found_garbage and size == tarfile.BLOCKSIZE):
            self._gap_left -= size if self._inner else 0
        else:
            self._header_left -= size
        if self._gap_left < 0:
            raise tarfile.ReadError(f"no header in {max(self._max_bytes, _MIN_GAP_BYTES)} decompressed bytes")
        if self._header_left < 0:
            raise tarfile.ReadError(f"a header has more than {4 * _MAX_HEADER_BYTES} bytes")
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
