"""Objects in buckets, through fsspec's file systems. What these raise beyond OSError is their own."""

from __future__ import annotations

import functools
import io
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, BinaryIO, Final, cast

import fsspec
import fsspec.config
from fsspec.implementations.memory import MemoryFileSystem

from zoofleet._storage.bucket_listing import list_objects
from zoofleet._storage.schemes import BUCKETS, bucket_options
from zoofleet._storage.uris import (
    Listed,
    denied,
    not_a_file,
    shown,
    split,
    split_pattern,
    status_error,
    too_large,
)
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError, UnavailableError

if TYPE_CHECKING:
    from zoofleet._storage.s3_reads import S3Reads

__all__ = ["ObjectFiles"]

_BLOCK_BYTES: Final = 8 * 1024 * 1024
"""How much of an open object is read at once."""

_making: Final = threading.Lock()


@dataclass(frozen=True, slots=True)
class _Client:
    """An fsspec file system and, for S3, a faster way to read whole objects."""

    files: Any
    direct: S3Reads | None = None


class ObjectFiles:
    """Reads, lists and writes objects. Credentials are those that the process's environment has.

    Args:
        prefixes: what URIs may begin with; those of other schemes do not matter.
        anonymous: prefixes of public objects, which are accessed without credentials.
        connections: the size of the connection pool for S3.
    """

    def __init__(self, prefixes: Sequence[str], anonymous: Sequence[str], connections: int) -> None:
        self._anonymous = [prefix.rstrip("/") for prefix in anonymous]
        self._connections = connections
        self._prefixes = [prefix.rstrip("/") for prefix in prefixes if split(prefix).scheme in BUCKETS]

    def check(self, uri: str) -> None:
        """Raise PermissionDeniedError where no prefix allows the URI. It asks no server."""
        parts = split(uri)
        segments = uri.replace("\\", "/").split("/")
        if "@" in parts.netloc or not parts.netloc or "." in segments or ".." in segments:
            raise denied(uri)
        if not _is_under(uri, self._prefixes):
            raise denied(uri)

    def read(self, uri: str, max_bytes: int) -> bytes:
        """Return the bytes of an object."""
        with self._files(uri) as files:
            read = functools.partial(_read, files, uri, max_bytes)
            direct = self._client(uri).direct
            return read() if direct is None else direct.read(uri, max_bytes, read)

    def open(self, uri: str) -> BinaryIO:
        """Open an object. Reading ends with an error where the object is replaced meanwhile."""
        with self._files(uri) as files:
            if isinstance(files, MemoryFileSystem):  # its readers would share one position
                if files.isdir(uri):
                    raise not_a_file(uri)
                return io.BytesIO(files.cat_file(uri))
            file = files.open(uri, "rb", block_size=_BLOCK_BYTES)
            if file.details["type"] == "directory":  # it would read as an empty file
                file.close()
                raise not_a_file(uri)
            return cast(BinaryIO, file)

    def list(self, uri: str, after: str, *, everything: bool) -> Iterator[str]:
        """List the objects under a folder, or those that match a glob."""
        folder, pattern = split_pattern(uri)
        with self._files(folder) as files:
            for path in list_objects(files, folder, pattern, after.removeprefix(folder), hidden=everything):
                yield Listed(folder + path, path.version)

    def write(self, uri: str, data: bytes, _: str, *, exclusive: bool = False) -> None:
        """Write an object whole. There are no folders."""
        with self._files(uri) as files:
            if uri.endswith("/") or not split(uri).path:
                raise InvalidArgumentError(f"{shown(uri)} names a folder; accepted: an object")
            try:
                files.pipe_file(uri, data, mode="create" if exclusive else "overwrite")
            except Exception as error:
                if exclusive and files.exists(uri):  # each store reports a failed precondition differently
                    raise FileExistsError(uri) from error
                raise

    def move(self, uri: str, target: str) -> None:
        """Copy an object within its store, and delete the original."""
        self.check(target)
        with self._files(uri) as files:
            files.cp_file(uri, target)
        self.delete(uri)

    def delete(self, uri: str) -> None:
        """Delete an object. That there is none is no error."""
        with self._files(uri) as files, suppress(FileNotFoundError):
            files.rm_file(uri)

    def _client(self, uri: str) -> _Client:
        return _client(split(uri).scheme, _is_under(uri, self._anonymous), self._connections)

    @contextmanager
    def _files(self, uri: str) -> Iterator[Any]:
        """Check a URI and yield its file system. Errors for which the libraries have no OSError are translated."""
        self.check(uri)
        files = self._client(uri).files
        try:
            yield files
        except Exception as error:
            if type(error).__name__ == "NoCredentialsError":  # transient if a metadata service did not answer
                raise UnavailableError(
                    f"{shown(uri)}: no AWS credentials found; for a public bucket, set --anonymous-prefix"
                ) from None
            if (status := _http_status(error)) is not None and 400 <= status < 500:
                raise status_error(uri, status) from None
            raise


def _read(files: Any, uri: str, max_bytes: int) -> bytes:
    try:
        data: bytes = files.cat_file(uri, start=0, end=max_bytes + 1)
    except Exception as error:
        # Stores refuse any range of an empty object, each with an error of its own.
        if "range" not in str(error).lower() or files.size(uri) != 0:
            raise
        return b""
    if len(data) > max_bytes:
        raise too_large(uri, max_bytes)
    return data


def _is_under(uri: str, prefixes: Sequence[str]) -> bool:
    return any(f"{uri}/".startswith(f"{prefix}/") for prefix in prefixes)


def _http_status(error: Exception) -> int | None:
    """Return the HTTP status behind an error of gcsfs or adlfs."""
    if type(error) is OSError and str(error).startswith("Forbidden"):
        return 403
    if type(error) is ValueError and str(error).startswith(("Bad Request", "Bucket is requester pays")):
        return 400
    status = getattr(error, "code" if type(error).__name__ == "HttpError" else "status_code", None)
    return status if isinstance(status, int) else None


@functools.cache
def _shared(scheme: str, anonymous: bool, connections: int) -> _Client:
    options = bucket_options(scheme)
    if anonymous:
        options |= {"token": "anon"} if scheme == "gs" else {"anon": True}
    configured = fsspec.config.conf.get("s3", {})
    if scheme == "s3":  # botocore's default pool has ten connections
        options["config_kwargs"] = {"max_pool_connections": connections, **configured.get("config_kwargs", {})}
    # fsspec by itself makes one for each thread, with connections of its own.
    files = fsspec.filesystem(scheme, use_listings_cache=False, skip_instance_cache=True, **options)
    # Direct reads would ignore other fsspec settings, such as keys or a proxy.
    if scheme != "s3" or configured.keys() - {"anon", "endpoint_url"}:
        return _Client(files)
    from zoofleet._storage.s3_reads import S3Reads  # imports botocore, which is optional

    return _Client(files, S3Reads(files, connections))


def _client(scheme: str, anonymous: bool, connections: int) -> _Client:
    """Return the client of a scheme, which all threads share."""
    with _making:
        try:
            return _shared(scheme, anonymous, connections)
        except ImportError:
            raise FailedPreconditionError(
                f"{scheme}:// needs a package that is not installed; run pip install '.[{BUCKETS[scheme]}]' in a clone"
            ) from None
