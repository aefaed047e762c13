"""Keep-alive HTTP connections to checked addresses, directly or through the proxy that the environment names."""

from __future__ import annotations

import http.client
import io
import logging
import re
import socket
import ssl
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import IO, Any, Final
from urllib.parse import SplitResult

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection, ProxyConfig
from urllib3.exceptions import DecodeError, HTTPError
from urllib3.util import Url

from zoofleet._storage.calls import progress
from zoofleet._storage.uris import shown, too_large
from zoofleet._storage.web_proxy import Forwarded, host_of, login_of, proxy_for
from zoofleet._wire.proxies import is_local_host
from zoofleet.errors import InvalidArgumentError

__all__ = ["PORTS", "READ_SECONDS", "Connections", "Origin", "receive"]

_log: Final = logging.getLogger(__name__)

PORTS: Final = {"http": 80, "https": 443}

READ_SECONDS: Final = 60.0
"""Timeout for a whole file that is read into memory."""

_IDLE_SECONDS: Final = 15.0
"""Timeout for connecting, and for the next byte of a response."""

_KEEP_SECONDS: Final = 30.0
"""Maximum idle time of a connection that is reused. Firewalls drop idle connections without notice."""

_BLOCK_BYTES: Final = 1024 * 1024
_DRAIN_BYTES: Final = 64 * 1024
"""Maximum size of an unwanted body, such as an error page, that is read to keep its connection."""

_TUNNEL_REFUSED: Final = re.compile(r"Tunnel connection failed: (400|403|405|501)")


@dataclass(frozen=True, slots=True)
class Origin:
    """A server, and the rule for connecting to it. Only requests with equal origins share a connection.

    Attributes:
        scheme: `http` or `https`.
        host: the name that the server's certificate must have.
        port: its port.
        resolve: returns the addresses that may be connected to for a host and port, at least one.
    """

    scheme: str
    host: str
    port: int
    resolve: Callable[[str, int], Sequence[str]]

    @classmethod
    def of(cls, url: SplitResult, resolve: Callable[[str, int], Sequence[str]]) -> Origin:
        """Return the origin of a URL."""
        return cls(url.scheme, url.hostname or "", url.port or PORTS[url.scheme], resolve)

    @property
    def authority(self) -> str:
        """The value of the Host header."""
        host = f"[{self.host}]" if ":" in self.host else self.host.encode("idna").decode()
        return host if self.port == PORTS[self.scheme] else f"{host}:{self.port}"


@dataclass(frozen=True, slots=True)
class _Idle:
    origin: Origin
    connection: HTTPConnection
    since: float


class Connections:
    """A thread-safe pool of connections.

    urllib3's own pools limit idle connections per host, so a job with URLs on many hosts could use up the process's
    file descriptors. This one limits their total.

    Args:
        size: maximum idle connections.
        ca_file: the CA certificates to trust; None for those of the system.
    """

    def __init__(self, size: int, ca_file: str | None = None) -> None:
        self._size = size
        self._ca_file = ca_file
        self._idle: list[_Idle] = []
        self._lock = threading.Lock()
        self._tls: ssl.SSLContext | None = None
        self._no_tunnels: set[tuple[Url, int]] = set()
        weakref.finalize(self, _close_all, self._idle)

    def get(
        self, origin: Origin, target: str, headers: Mapping[str, str], deadline: float
    ) -> AbstractContextManager[urllib3.HTTPResponse]:
        """Send a GET request, as `request` describes."""
        return self.request(origin, target, headers, deadline, None)

    @contextmanager
    def request(
        self, origin: Origin, target: str, headers: Mapping[str, str], deadline: float, body: bytes | None
    ) -> Iterator[urllib3.HTTPResponse]:
        """Send a request, and yield the response with its body unread. Redirects are not followed.

        Args:
            origin: the server.
            target: the path and query, percent-encoded.
            headers: request headers besides Host and User-Agent.
            deadline: the `time.monotonic()` after which reading the response fails, however steadily bytes arrive.
            body: the body of a POST request, which may be sent twice. None for a GET request.
        """
        headers = {"Host": origin.authority, "User-Agent": "zoofleet", **headers}
        response = None
        if (connection := self._take(origin)) is not None:
            # The server may have closed the connection while the request was on its way.
            with suppress(ConnectionError, ssl.SSLError):
                response = _request(connection, target, headers, deadline, body)
        if connection is None or response is None:
            connection = self._connect(origin, deadline)
            response = _request(connection, target, headers, deadline, body)
        is_reusable = False
        try:
            yield response
            with suppress(HTTPError):
                if not (response.isclosed() or connection.is_closed):
                    response.read(_DRAIN_BYTES, decode_content=False)
                is_reusable = response.isclosed() and not connection.is_closed
        finally:
            response.close()
            if is_reusable:
                self._keep(origin, connection)
            else:
                connection.close()

    def _take(self, origin: Origin) -> HTTPConnection | None:
        """Return the most recently used idle connection to an origin that is still open."""
        while True:
            with self._lock:
                places = reversed(range(len(self._idle)))
                if (place := next((each for each in places if self._idle[each].origin == origin), None)) is None:
                    return None
                idle = self._idle.pop(place)
            if time.monotonic() - idle.since < _KEEP_SECONDS and idle.connection.is_connected:
                return idle.connection
            idle.connection.close()

    def _keep(self, origin: Origin, connection: HTTPConnection) -> None:
        now = time.monotonic()
        with self._lock:
            self._idle.append(_Idle(origin, connection, now))
            while len(self._idle) > self._size or now - self._idle[0].since > _KEEP_SECONDS:
                self._idle.pop(0).connection.close()

    def _connect(self, origin: Origin, deadline: float) -> HTTPConnection:
        """Connect to an allowed address. Neither urllib3 nor a proxy gets the name, which they would resolve again."""
        proxy = proxy_for(origin.scheme, origin.host, origin.port)
        failure: Exception = TimeoutError("timed out")
        for address in origin.resolve(origin.host, origin.port):
            progress()
            if time.monotonic() > deadline:
                break
            # To a proxy on another machine, a loopback address would mean that machine.
            via = None if proxy is None or (is_local_host(address) and not is_local_host(host_of(proxy))) else proxy
            try:
                if via is not None and origin.scheme == "http":
                    return self._connect_plain(origin, address, via, deadline)
                return _opened(self._connection(origin, address, via), deadline)
            except (OSError, HTTPError) as error:
                failure = ConnectionError(f"via proxy {via.host}: {error}") if via else error
        raise failure

    def _connect_plain(self, origin: Origin, address: str, proxy: Url, deadline: float) -> HTTPConnection:
        """Connect to an `http:` server through a proxy.

        Proxies replace the Host header of an ordinary request with the host of its URL, which is the checked address.
        Only a tunnel keeps a name that differs, but many proxies allow tunnels only to TLS ports.
        """
        if address != origin.host and (proxy, origin.port) not in self._no_tunnels:
            try:
                return _opened(self._connection(origin, address, proxy), deadline)
            except OSError as error:
                if not _TUNNEL_REFUSED.search(str(error)):
                    raise
            self._no_tunnels.add((proxy, origin.port))
            _log.warning(
                "the proxy %s refuses CONNECT to port %d, so http:// servers are requested by IP address and virtual "
                "hosts may answer wrongly; allow CONNECT, or let the proxy check addresses with --uri-network "
                "0.0.0.0/0 --uri-network ::/0",
                proxy.host,
                origin.port,
            )
        return _opened(Forwarded(proxy, replace(origin, host=address).authority, _IDLE_SECONDS), deadline)

    def _connection(self, origin: Origin, address: str, proxy: Url | None) -> HTTPConnection:
        host, port = (address, origin.port) if proxy is None else (host_of(proxy), proxy.port)
        if origin.scheme == "http":
            connection = HTTPConnection(host, port, timeout=_IDLE_SECONDS)
        else:
            with self._lock:  # loading the certificates is slow, so only one thread does it
                tls = self._tls = self._tls or ssl.create_default_context(cafile=self._ca_file)
            connection = HTTPSConnection(
                host,
                port,
                timeout=_IDLE_SECONDS,
                server_hostname=origin.host,
                ssl_context=tls,
                proxy=proxy,
                proxy_config=ProxyConfig(tls, False, None, None),
            )
        if proxy is not None:
            connection.set_tunnel(address, origin.port, login_of(proxy), proxy.scheme or "http")
        return connection


def receive(
    uri: str, response: urllib3.HTTPResponse, into: IO[bytes], max_bytes: int, limit: str, *, decode: bool
) -> None:
    """Copy the body of a response into a file.

    Args:
        uri: the file's URI, for errors.
        response: the response.
        into: the file to write.
        max_bytes: maximum size of the body, after decoding.
        limit: the name of that limit, for errors.
        decode: whether to undo the Content-Encoding.

    Raises:
        ItemTooLargeError: the body is over the limit. It is not read if its Content-Length says so.
        InvalidArgumentError: the body cannot be decoded.
    """
    encoding = response.headers.get("Content-Encoding", "").lower() if decode else ""
    if encoding in ("br", "zstd") and encoding not in response.CONTENT_DECODERS:
        raise InvalidArgumentError(f"{shown(uri)} has Content-Encoding {encoding!r}; accepted: gzip, deflate")
    if encoding not in response.CONTENT_DECODERS and (response.length_remaining or 0) > max_bytes:
        raise too_large(uri, max_bytes, limit)
    left = max_bytes
    try:
        while data := response.read1(min(left + 1, _BLOCK_BYTES), decode_content=decode):
            left -= len(data)
            if left < 0:
                raise too_large(uri, max_bytes, limit)
            into.write(data)
            progress()
    except DecodeError:
        raise InvalidArgumentError(f"{shown(uri)}: the body does not match Content-Encoding {encoding!r}") from None


def _opened(connection: HTTPConnection, deadline: float) -> HTTPConnection:
    _set_deadline(connection, deadline)
    try:
        connection.connect()
    except BaseException:
        connection.close()
        raise
    return connection


def _request(
    connection: HTTPConnection, target: str, headers: Mapping[str, str], deadline: float, body: bytes | None
) -> urllib3.HTTPResponse:
    _set_deadline(connection, deadline)
    try:
        connection.request("GET" if body is None else "POST", target, body, headers, preload_content=False)
        return connection.getresponse()
    except BaseException:
        connection.close()
        raise


def _set_deadline(connection: HTTPConnection, deadline: float) -> None:
    def respond(sock: socket.socket, *args: Any, **options: Any) -> http.client.HTTPResponse:
        response = http.client.HTTPResponse(sock, *args, **options)
        response.fp = io.BufferedReader(_Timed(response.fp.detach(), sock, deadline))
        return response

    connection.response_class = respond  # type: ignore[assignment]


class _Timed(io.RawIOBase):
    """Reads from a socket until a deadline, or until the current call is stopped."""

    def __init__(self, raw: io.RawIOBase, sock: socket.socket, deadline: float) -> None:
        self._raw = raw
        self._socket = sock
        self._deadline = deadline

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        progress()
        left = self._deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError("timed out")
        if left < _IDLE_SECONDS:
            self._socket.settimeout(left)
        return self._raw.readinto(buffer)

    def close(self) -> None:
        self._raw.close()
        super().close()


def _close_all(idle: list[_Idle]) -> None:
    for each in idle:
        each.connection.close()
