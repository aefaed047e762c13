"""Files at `http:` and `https:` URIs, on hosts that an operator allows, wherever redirects and name servers point."""

from __future__ import annotations

import functools
import io
import socket
import ssl
import tempfile
import time
from collections.abc import Sequence
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from typing import IO, Any, BinaryIO, Final, cast
from urllib.parse import SplitResult, urljoin

from zoofleet._serving.storage.hosts import Hosts, quoted
from zoofleet._serving.storage.uris import denied, shown, split
from zoofleet.errors import (
    ItemTooLargeError,
    NotFoundError,
    PermissionDeniedError,
    UnavailableError,
)

__all__ = ["WebFiles"]

_IDLE_SECONDS: Final = 15.0
"""How long a server may take for its next byte."""

_READ_SECONDS: Final = 60.0
"""How long all bytes of a file may take that is read into memory."""

_COPY_SECONDS: Final = 3600.0
_COPY_BYTES: Final = 16 * 1024**3
"""How long a file may take that is copied to the disk, and how large it may be."""

_MAX_REDIRECTS: Final = 10
_PORTS: Final = {"http": 80, "https": 443}


class WebFiles:
    """Reads files from web servers. Redirects are followed only to where a prefix allows.

    Args:
        prefixes: what URIs may begin with, `https://` alone for all hosts; those of other schemes do not matter.
        networks: networks of private addresses in which hosts may be, such as `10.0.0.0/8`.
    """

    def __init__(self, prefixes: Sequence[str], networks: Sequence[str]) -> None:
        self._hosts = Hosts(prefixes, networks, _PORTS)

    @functools.cached_property
    def _tls(self) -> ssl.SSLContext:
        context = ssl.create_default_context()  # loads all certificates of the system
        context.sslsocket_class = _TimedTls
        return context

    def check(self, uri: str) -> None:
        """Raise PermissionDeniedError where no prefix allows the URI. It asks no name server."""
        parts = split(uri)
        if parts.username is not None or not self._hosts.allow(parts):
            raise denied(uri)

    def read(self, uri: str, max_bytes: int) -> bytes:
        """Return the bytes that a server has at a URI."""
        data = io.BytesIO()
        self._copy(uri, data, max_bytes, _READ_SECONDS)
        return data.getvalue()

    def open(self, uri: str) -> BinaryIO:
        """Copy what a server has at a URI into a temporary file, whose reader may seek and take its time."""
        file = tempfile.TemporaryFile()  # noqa: SIM115 - the caller closes it
        try:
            self._copy(uri, file, _COPY_BYTES, _COPY_SECONDS)
            file.seek(0)
        except BaseException:
            file.close()
            raise
        return file

    def _copy(self, uri: str, into: IO[bytes], max_bytes: int, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        where = uri
        for _ in range(_MAX_REDIRECTS):
            self.check(where)
            connection = self._connect(split(where), deadline)
            try:
                connection.request("GET", _target(where), headers={"User-Agent": "zoofleet"})
                with connection.getresponse() as response:
                    location = response.getheader("Location")
                    if response.status not in (301, 302, 303, 307, 308) or location is None:
                        _check_status(uri, response.status)
                        _receive(uri, response, into, max_bytes)
                        return
            finally:
                connection.close()
            where = urljoin(where, location)
        raise UnavailableError(f"{shown(uri)} leads through more than {_MAX_REDIRECTS} redirects")

    def _connect(self, parts: SplitResult, deadline: float) -> HTTPConnection:
        """Connect to an allowed address of a host."""
        host, port = parts.hostname or "", self._hosts.port(parts)
        failure: OSError | None = None
        for family, kind, protocol, address in self._hosts.addresses(parts):
            plain = _Timed(family, kind, protocol)
            try:
                plain.deadline = deadline
                plain.settimeout(_IDLE_SECONDS)
                plain.connect(address)
                if parts.scheme == "http":
                    connection = HTTPConnection(host, port)
                    connection.sock = plain
                    return connection
                connection = HTTPSConnection(host, port, context=self._tls)
                connection.sock = tls = cast(_TimedTls, self._tls.wrap_socket(plain, server_hostname=host))
                tls.deadline = deadline
            except OSError as error:
                plain.close()
                failure = error
            else:
                return connection
        assert failure is not None  # noqa: S101 - a host has at least one address
        raise failure


class _Timed(socket.socket):
    """A socket that gives nothing more after a deadline, however steadily the bytes trickle."""

    deadline = 0.0

    def recv_into(self, *args: Any, **options: Any) -> int:
        left = self.deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError("timed out")
        self.settimeout(min(_IDLE_SECONDS, left))
        return super().recv_into(*args, **options)


class _TimedTls(_Timed, ssl.SSLSocket):
    """The same with TLS."""


def _target(uri: str) -> str:
    """Return what to ask a server for: the path and the query."""
    parts = split(uri)
    return quoted(f"{parts.path or '/'}{'?' if parts.query else ''}{parts.query}")


def _check_status(uri: str, status: int) -> None:
    said = f"{shown(uri)}: HTTP status {status}"
    if status in (404, 410):
        raise NotFoundError(said)
    if status in (401, 403):
        raise PermissionDeniedError(said)
    if not 200 <= status < 300:
        raise UnavailableError(said)


def _receive(uri: str, response: HTTPResponse, into: IO[bytes], max_bytes: int) -> None:
    left = max_bytes
    while data := response.read1(1024 * 1024):
        left -= len(data)
        if left < 0:
            raise ItemTooLargeError(f"{shown(uri)} has more than {max_bytes} bytes, which is the limit")
        into.write(data)
    if response.length:  # what `read1` does not look at
        raise UnavailableError(f"{shown(uri)} ended {response.length} bytes early")
