"""What differs between the systems that clients run on: Linux, macOS and Windows. Servers run only on Linux.

Paths in item ids, listings and URIs use `/` everywhere, so that the same folder gives the same results on each system.
"""

from __future__ import annotations

import errno
import os
import re
import shlex
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import quote, unquote_to_bytes

from zoofleet.errors import FailedPreconditionError, PermissionDeniedError

WINDOWS: Final = sys.platform == "win32"

_DEVICE: Final = re.compile(r"(?i)^(?=(con|prn|aux|nul|com\d|lpt\d) *(\.|$))")
_WINDOWS_URI: Final = re.compile(r"file://((localhost)?/[A-Za-z]:/|(?!localhost/)[^/])")


def require_linux(what: str) -> None:
    """Raise FailedPreconditionError on other systems. `what` is the subject of the message, such as `a worker`."""
    if (system := sys.platform) != "linux":
        raise FailedPreconditionError(
            f"{what} needs Linux; on {'Windows' if system == 'win32' else 'macOS' if system == 'darwin' else system}, "
            "use a cluster on a Linux machine with --address HOST:PORT or ZOOFLEET_ADDRESS"
        )


def slashed(path: str | os.PathLike[str]) -> str:
    """Return a path with `/` as its separator."""
    return os.fspath(path).replace("\\", "/") if WINDOWS else os.fspath(path)


def file_uri(path: str | os.PathLike[str]) -> str:
    """Return the URI of an absolute path."""
    return Path(path).as_uri() if WINDOWS else f"file://{quote(os.fsencode(path))}"


def path_of(location: str) -> str:
    """Return the path of a `file://` URI. Other text is returned as it is."""
    if not location.startswith("file://"):
        return location
    path = os.fsdecode(unquote_to_bytes(re.sub("^file://(localhost(?=/))?", "", location)))
    if WINDOWS:  # a drive, or a share of another host
        return re.sub("^/?(?=[A-Za-z]:)", "", path) if re.match("/|[A-Za-z]:", path) else f"//{path}"
    return path


def check_cluster_uri(uri: str) -> str:
    """Return a URI that the cluster is to open. Raises PermissionDeniedError if it is a path of Windows."""
    if WINDOWS and _WINDOWS_URI.match(uri):
        raise PermissionDeniedError(
            f"the cluster cannot open {path_of(uri)!r}, which is on this Windows machine; accepted: a bucket, or a "
            "location on the cluster such as file:///data/results"
        )
    return uri


def shell_word(text: str | os.PathLike[str]) -> str:
    """Quote an argument of a suggested command for this system's shell."""
    return f'"{text}"' if WINDOWS else shlex.quote(os.fspath(text))


def legal_name(name: str) -> str:
    """Return a file name without the characters and device names that this system forbids."""
    return _DEVICE.sub("_", re.sub(r'[\x00-\x1f<>:"/\\|?*]', "_", name)) if WINDOWS else name


def lock(file: IO[Any], *, wait: bool) -> None:
    """Lock a file until it is closed or the process ends. Without `wait`, raise BlockingIOError if it is locked."""
    if sys.platform == "win32":
        import msvcrt

        while True:
            with suppress(PermissionError):
                msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
                return
            if not wait:
                raise BlockingIOError
            time.sleep(0.1)
    else:
        import fcntl

        fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))


@contextmanager
def locked(path: Path, *, wait: bool = True) -> Iterator[None]:
    """Keep other processes out of blocks with the same lock file, which is created if it is missing."""
    try:
        with path.open("ab") as file:
            lock(file, wait=wait)
            yield
    finally:
        if WINDOWS:  # which refuses if another process has it open
            with suppress(OSError):
                path.unlink()


def folder_problem(folder: Path, error: OSError, variable: str) -> str:
    """Describe a failure to write or lock in one of Zoofleet's own folders, and name the variable that moves it."""
    # NFS gives EBADF for an exclusive lock on a directory.
    has_no_locks = error.errno in (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.EBADF)
    reason = "its file system does not support locks" if has_no_locks else error.strerror or error
    return f"cannot use {folder}: {reason}; set {variable} to a writable folder on a local disk"
