"""Objects in buckets, through fsspec's file systems. What these raise beyond OSError is their own."""

from __future__ import annotations

import functools
import io
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, BinaryIO, Final, cast

import fsspec
from fsspec.implementations.memory import MemoryFileSystem

from zoofleet._serving.storage.schemes import BUCKETS
from zoofleet._serving.storage.uris import denied, shown, split, split_pattern, walk
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError, ItemTooLargeError

__all__ = ["ObjectFiles"]

_BLOCK_BYTES: Final = 8 * 1024 * 1024
"""How much of an open object is read at once."""

_making: Final = threading.Lock()


class ObjectFiles:
    """Reads, lists and writes objects. Credentials are those that the process's environment has.

    Args:
        prefixes: what URIs may begin with; those of other schemes do not matter.
    """

    def __init__(self, prefixes: Sequence[str]) -> None:
        self._prefixes = [prefix.rstrip("/") for prefix in prefixes if split(prefix).scheme in BUCKETS]

    def check(self, uri: str) -> None:
        """Raise PermissionDeniedError where no prefix allows the URI. It asks no server."""
        parts = split(uri)
        segments = uri.replace("\\", "/").split("/")
        if "@" in parts.netloc or not parts.netloc or "." in segments or ".." in segments:
            raise denied(uri)
        if not any(f"{uri}/".startswith(f"{prefix}/") for prefix in self._prefixes):
            raise denied(uri)

    def read(self, uri: str, max_bytes: int) -> bytes:
        """Return the bytes of an object."""
        self.check(uri)
        files = _file_system(split(uri).scheme)
        try:
            data: bytes = files.cat_file(uri, start=0, end=max_bytes + 1)
        except Exception as error:
            # Stores refuse any range of an empty object, each with an error of its own.
            if "range" not in str(error).lower() or files.size(uri) != 0:
                raise
            return b""
        if len(data) > max_bytes:
            raise ItemTooLargeError(f"{shown(uri)} has more than {max_bytes} bytes, which is the limit")
        return data

    def open(self, uri: str) -> BinaryIO:
        """Open an object. Reading ends with an error where the object is replaced meanwhile."""
        self.check(uri)
        files = _file_system(split(uri).scheme)
        if isinstance(files, MemoryFileSystem):  # its readers would share one position
            return io.BytesIO(files.cat_file(uri))
        return cast(BinaryIO, files.open(uri, "rb", block_size=_BLOCK_BYTES))

    def list(self, uri: str, after: str) -> Iterator[str]:
        """List the objects under a folder, or those that match a glob."""
        folder, pattern = split_pattern(uri)
        self.check(folder)
        files = _file_system(split(uri).scheme)
        names = _s3_names if split(uri).scheme == "s3" else _names
        for path in walk(pattern, functools.partial(names, files, folder), after.removeprefix(folder)):
            yield folder + path

    def write(self, uri: str, data: bytes, _: str) -> None:
        """Write an object whole. There are no folders."""
        self.check(uri)
        if uri.endswith("/") or not split(uri).path:
            raise InvalidArgumentError(f"{shown(uri)} names a folder; accepted: an object")
        _file_system(split(uri).scheme).pipe_file(uri, data)

    def delete(self, uri: str) -> None:
        """Delete an object. That there is none is no error."""
        self.check(uri)
        with suppress(FileNotFoundError):
            _file_system(split(uri).scheme).rm_file(uri)


@functools.cache
def _shared(scheme: str) -> Any:
    # fsspec by itself makes one for each thread, with connections of its own.
    return fsspec.filesystem(scheme, use_listings_cache=False, skip_instance_cache=True)


def _file_system(scheme: str) -> Any:
    """Return the file system of a scheme, which all threads share."""
    with _making:
        try:
            return _shared(scheme)
        except ImportError:
            raise FailedPreconditionError(
                f"{scheme}:// needs a package that is not installed: pip install 'zoofleet[{BUCKETS[scheme]}]'"
            ) from None


def _names(files: Any, top: str, below: str, first: str) -> Iterator[str]:
    """Return the names in a folder from `first` on, in order, those of folders with `/` at their end."""
    names = (
        entry["name"].rstrip("/").rpartition("/")[2] + ("/" if entry["type"] == "directory" else "")
        for entry in files.ls(top + below, detail=True)
    )
    return iter(sorted(name for name in names if name >= first))


def _s3_names(files: Any, top: str, below: str, first: str) -> Iterator[str]:
    """Do the same in pages of a thousand names, however many there are."""
    bucket, prefix, _ = files.split_path(top + below)
    last = prefix + first
    while True:
        page = files.call_s3("list_objects_v2", Bucket=bucket, Prefix=prefix, Delimiter="/", StartAfter=last)
        keys = [each["Key"] for each in page.get("Contents", ())]
        keys += [each["Prefix"] for each in page.get("CommonPrefixes", ())]
        if not (keys or below or first):
            raise FileNotFoundError(prefix)  # buckets have no empty folders
        # A key that ends with `/` is a mark that some programs leave for a folder.
        yield from (key.removeprefix(prefix) for key in sorted(keys) if key != prefix)
        if not page["IsTruncated"]:
            return
        last = max(keys)
