"""Files at `file:` URIs, within the folders that an operator allows. Failures of the disk are OSErrors."""

from __future__ import annotations

import ctypes
import heapq
import os
import re
import stat
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final
from urllib.parse import unquote, unquote_to_bytes

from zoofleet._storage.calls import progress
from zoofleet._storage.uris import LINK_MARK, denied, not_a_file, shown, split, split_pattern, too_large, walk
from zoofleet._wire.sources import file_version, quoted
from zoofleet.errors import InvalidArgumentError

__all__ = ["LocalFiles"]

_PAGE: Final = 100_000
"""Names of a folder that are in memory at once. A larger folder is read once for each page of them."""

if sys.platform == "linux":  # clients on other systems import this module to read buckets
    _READING: Final = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC
    _syscall: Final = ctypes.CDLL(None).syscall
    _OPENAT2, _AT_FDCWD, _RESOLVE_NO_SYMLINKS = 437, -100, 4
    _OPEN_HOW: Final = struct.pack("=QQQ", _READING, 0, _RESOLVE_NO_SYMLINKS)


class LocalFiles:
    """Reads, lists and writes files. Each is allowed or not by its place once links are followed.

    Args:
        prefixes: what URIs may begin with; those of other schemes do not matter.
    """

    def __init__(self, prefixes: Sequence[str]) -> None:
        self._roots = [_to_path(prefix) for prefix in prefixes if prefix.startswith("file:")]
        self._folders = tuple(os.fsencode(root).rstrip(b"/") + b"/" for root in self._roots)

    def check(self, uri: str) -> None:
        """Raise PermissionDeniedError where no prefix allows the URI. It does not look at the disk."""
        self._path(uri)

    def real_path(self, uri: str) -> str:
        """Return the path of a file or folder once links are followed."""
        return str(self._place(uri, self._path(uri)))

    def read(self, uri: str, max_bytes: int) -> tuple[bytes, str]:
        """Return the bytes and the version of a regular file."""
        descriptor, status = self._open(uri)
        size = status.st_size
        try:
            if size > max_bytes:
                raise too_large(uri, max_bytes)
            data = os.read(descriptor, size + 1)  # it allocates all that it is asked for
            if len(data) != size:  # the file has changed, or the read was partial
                with os.fdopen(descriptor, "rb", closefd=False) as file:
                    data += file.read(max_bytes + 1 - len(data))
                status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
        if len(data) > max_bytes:
            raise too_large(uri, max_bytes)
        return data, file_version(status)

    def open(self, uri: str) -> tuple[BinaryIO, str]:
        """Open a regular file, without a buffer, and return it with its version."""
        descriptor, status = self._open(uri)
        return os.fdopen(descriptor, "rb", buffering=0), file_version(status)

    def _open(self, uri: str) -> tuple[int, os.stat_result]:
        """Return the descriptor and the status of a regular file."""
        descriptor = None
        # Most paths have no links, and resolving them takes longer than reading an image.
        path = unquote_to_bytes(uri.removeprefix("file://"))
        if uri.startswith("file:///") and path.startswith(self._folders) and b"/.." not in path and b"\0" not in path:
            with suppress(OSError):
                descriptor = _open_without_links(path)
        if descriptor is None:
            descriptor = _open_without_links(os.fsencode(self._place(uri, self._path(uri))))
        status = os.fstat(descriptor)
        if not stat.S_ISREG(mode := status.st_mode):
            os.close(descriptor)
            if stat.S_ISDIR(mode):
                raise not_a_file(uri)
            raise InvalidArgumentError(f"{shown(uri)} is not a regular file")
        return descriptor, status

    def list(self, uri: str, after: str, *, everything: bool) -> Iterator[str]:
        """List the files under a folder, or those that match a glob."""
        folder, pattern = split_pattern(uri)
        # What is percent-encoded stands for itself.
        pattern = re.sub("%(2A|3F|5B)", lambda sign: f"[{unquote(sign[0])}]", pattern, flags=re.IGNORECASE)
        top = self._place(folder, self._path(folder))
        before = top.stat()

        def names(below: str, first: str) -> Iterator[str]:
            progress()
            try:
                yield from _names(top / below, first)
            except (FileNotFoundError, NotADirectoryError):
                if not below:  # those below may go while their neighbours are listed
                    raise
                if not os.path.samestat(before, top.stat()):
                    raise OSError("the folder was replaced or unmounted while it was being listed") from None

        for path in walk(_decoded(pattern), names, _decoded(after.removeprefix(folder)), hidden=everything):
            if everything or not path.endswith(LINK_MARK):
                yield folder + quoted(path)

    def write(self, uri: str, data: bytes, root: str, *, exclusive: bool = False) -> None:
        """Write a file whole, and make the folders that it needs, but not `root`, where that names one of them."""
        path = self._path(uri)
        if uri.endswith("/") or path.name in ("", ".."):
            raise InvalidArgumentError(f"{shown(uri)} names a folder; accepted: a file")
        kept = len(self._place(root, self._path(root)).parts) if root else 1
        with _folder(self._place(uri, path.parent, path.name).parent, kept=kept) as folder:
            _write(folder, path.name, data, exclusive=exclusive)
            _sync(folder)

    @contextmanager
    def writing(self, uri: str) -> Iterator[Callable[[str, bytes], None]]:
        """Yield a function that writes a file, by its name, into a folder that is opened and synchronized once."""
        with _folder(self._place(uri, self._path(uri)), kept=1) as folder:
            yield partial(_write, folder)
            _sync(folder)

    def move(self, uri: str, target: str) -> None:
        """Rename a file."""
        old, new = (self._place(each, (path := self._path(each)).parent, path.name) for each in (uri, target))
        with _folder(old.parent) as source, _folder(new.parent) as folder:
            os.rename(old.name, new.name, src_dir_fd=source, dst_dir_fd=folder)
            _sync(folder)

    def delete(self, uri: str) -> None:
        """Delete a file, or a link to one. That there is none is no error."""
        path = self._path(uri)
        place = self._place(uri, path.parent, path.name)
        with suppress(FileNotFoundError, NotADirectoryError), _folder(place.parent) as folder:
            os.unlink(path.name, dir_fd=folder)

    def _path(self, uri: str) -> Path:
        """Return the path that a URI names, links in it not followed."""
        path = _to_path(uri)
        # A path outside is refused before it is looked at, so that nobody learns what is there.
        if not any(Path(os.path.normpath(path)).is_relative_to(os.path.normpath(root)) for root in self._roots):
            raise denied(uri)
        return path

    def _place(self, uri: str, path: Path, name: str = "") -> Path:
        """Return the place of a path once links are followed, and of a name in it that may itself be a link."""
        place = Path(os.path.realpath(path), name)
        if not any(place.is_relative_to(os.path.realpath(root)) for root in self._roots):
            raise denied(uri)
        return place


def _write(folder: int, name: str, data: bytes, *, exclusive: bool = False) -> None:
    """Write a file whole into an open folder."""
    part = f".zoofleet-{os.urandom(16).hex()}.part"
    try:
        descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666, dir_fd=folder)
        try:
            left = memoryview(data)
            while left:
                left = left[os.write(descriptor, left) :]
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        if exclusive:  # unlike a rename, a link fails if the name exists
            os.link(part, name, src_dir_fd=folder, dst_dir_fd=folder)
            os.unlink(part, dir_fd=folder)
        else:
            os.rename(part, name, src_dir_fd=folder, dst_dir_fd=folder)
    except BaseException:
        with suppress(OSError):
            os.unlink(part, dir_fd=folder)
        raise


def _open_without_links(name: bytes) -> int:
    """Open a file for reading, without blocking on a pipe. Raises OSError if any part of the path is a link."""
    # One call instead of two for each folder, each of which hands the GIL over. Linux has it from 5.6 on.
    descriptor: int = _syscall(_OPENAT2, _AT_FDCWD, name, _OPEN_HOW, ctypes.c_size_t(len(_OPEN_HOW)))
    if descriptor >= 0:
        return descriptor
    path = Path(os.fsdecode(name))
    with _folder(path.parent) as folder:
        return os.open(path.name or ".", _READING, dir_fd=folder)


@contextmanager
def _folder(path: Path, *, kept: int | None = None) -> Iterator[int]:
    """Open a folder whose path has no links; with `kept`, make those on its way that are not among so many first parts.

    It is opened name by name, so that a link that was put into the path meanwhile is not followed.
    """
    flags = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    folder = os.open("/", flags)
    try:
        for place, name in enumerate(path.parts[1:], 1):
            if kept is not None and place >= kept:
                with suppress(FileExistsError):
                    os.mkdir(name, dir_fd=folder)
                    _sync(folder)
            inner = os.open(name, flags, dir_fd=folder)
            os.close(folder)
            folder = inner
        yield folder
    finally:
        os.close(folder)


def _names(path: Path, first: str) -> Iterator[str]:
    """Return the names in a folder from `first` on, in order, those of folders with `/` at their end."""
    last = ""
    while True:
        with _folder(path) as folder:
            page = heapq.nsmallest(_PAGE, (name for name in _entries(folder) if name >= first and name > last))
        yield from page
        if len(page) < _PAGE:
            return
        last = page[-1]


def _to_path(uri: str) -> Path:
    """Return the path that a `file:` URI names. `?` and `#` stand for themselves, since such URIs have no query."""
    parts = split(uri)
    path = _decoded(uri.removeprefix("file:").removeprefix(f"//{parts.netloc}"))
    if parts.scheme != "file" or parts.netloc not in ("", "localhost") or "\0" in path or not path.startswith("/"):
        raise InvalidArgumentError(f"{shown(uri)}; accepted: file:///path")
    return Path(path)


def _decoded(text: str) -> str:
    """Return a percent-encoded path as Python has names of files, whose bytes may be no UTF-8."""
    return os.fsdecode(unquote_to_bytes(text))


def _entries(folder: int) -> Iterator[str]:
    readable = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=folder)
    try:
        with os.scandir(readable) as entries:
            for entry in entries:
                progress()
                # Links to folders are not followed: they may lead in a circle.
                if entry.is_dir(follow_symlinks=False):
                    # A folder that may not be read is listed like a file, whose reader then learns why.
                    is_open = os.access(entry.name, os.R_OK | os.X_OK, dir_fd=readable)
                    yield f"{entry.name}/" if is_open else entry.name
                elif entry.is_symlink():
                    yield entry.name + LINK_MARK if _links_to_folder(entry) else entry.name
                elif entry.is_file():
                    yield entry.name
    finally:
        os.close(readable)


def _links_to_folder(link: os.DirEntry[str]) -> bool:
    try:
        return link.is_dir()
    except OSError:  # such as a loop, which fails one item instead of the listing
        return False


def _sync(folder: int) -> None:
    """Make the names in a folder last through a power cut."""
    readable = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=folder)
    try:
        os.fsync(readable)
    finally:
        os.close(readable)
