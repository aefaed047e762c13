"""Files at `http:` and `https:` URIs, on hosts that an operator allows, wherever redirects and name servers point."""

from __future__ import annotations

import io
import re
import tempfile
import time
from collections.abc import Mapping, Sequence
from typing import IO, BinaryIO, Final
from urllib.parse import SplitResult, urljoin

import pycurl

from zoofleet._storage.bodies import Body
from zoofleet._storage.connections import PORTS, READ_SECONDS, Connections, Origin, headers_option
from zoofleet._storage.hosts import Hosts, normalized, quoted
from zoofleet._storage.steps import Response, Sink, Steps
from zoofleet._storage.throttle import Throttle, retry_after
from zoofleet._storage.uris import ITEM_LIMIT, denied, shown, split, status_error
from zoofleet.errors import InvalidArgumentError, InvalidMediaError, ThrottledError, UnavailableError

__all__ = ["WebFiles", "target_of"]

_MAX_REDIRECTS: Final = 10
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_ENDLESS: Final = "multipart/x-mixed-replace"
_is_page: Final = re.compile(rb"(?i)(\xef\xbb\xbf)?\s*<(!doctype html|!--|html|head|body|script|meta)").match

_READ_PATIENCE: Final = 10.0
"""Longest wait for a throttling host within `read`. For longer waits, the item returns to the queue."""

_COPY_PATIENCE: Final = 100.0
_COPY_SECONDS: Final = 3600.0
_COPY_BYTES: Final = 16 * 1024**3
"""Longest wait for a throttling host, timeout and maximum size of a file that is copied to the disk."""

_WAITS: Final = 3
"""All waits for one file together may take this many times the longest wait."""


class WebFiles:
    """Reads files from web servers. Redirects are followed only to where a prefix allows.

    Args:
        prefixes: what URIs may begin with, `https://` alone for all hosts; those of other schemes do not matter.
        networks: networks of private addresses in which hosts may be, such as `10.0.0.0/8`.
        connections: sends the requests.
        throttle: the backoff state of hosts.
    """

    def __init__(
        self, prefixes: Sequence[str], networks: Sequence[str], connections: Connections, throttle: Throttle
    ) -> None:
        self._hosts = Hosts(prefixes, networks, PORTS)
        self._connections = connections
        self._throttle = throttle

    def check(self, uri: str) -> None:
        """Raise PermissionDeniedError where no prefix allows the URI. It asks no name server."""
        self._checked(uri)

    def read(self, uri: str, max_bytes: int) -> Steps[bytes]:
        """Return the bytes that a server has at a URI."""
        content = io.BytesIO()
        yield from self._copy(uri, Body(uri, content.write, max_bytes, ITEM_LIMIT), READ_SECONDS, _READ_PATIENCE)
        # Unlike an error about an image's content, this one replaces no stored result.
        if _is_page(data := content.getvalue()):
            raise InvalidArgumentError(f"{shown(uri)} returned a web page, such as a login form, instead of a file")
        return data

    def open(self, uri: str) -> Steps[BinaryIO]:
        """Copy what a server has at a URI into a temporary file, whose reader may seek and take its time."""
        file = tempfile.TemporaryFile()  # noqa: SIM115 - the caller closes it
        try:
            yield from self.download(uri, file, allow_endless=False)
            file.seek(0)
        except BaseException:
            file.close()
            raise
        return file

    def download(self, uri: str, into: IO[bytes], *, allow_endless: bool) -> Steps[None]:
        """Write what a server has at a URI into a file, as it arrives."""
        body = Body(uri, into.write, _COPY_BYTES, "the limit for downloads")
        return self._copy(uri, body, _COPY_SECONDS, _COPY_PATIENCE, allow_endless)

    def post(self, uri: str, body: bytes, headers: Mapping[str, str], seconds: float) -> Steps[None]:
        """Send a POST request that must get a 2xx status in time. Redirects are not followed."""
        parts = self._checked(uri)
        options = (
            (pycurl.POSTFIELDSIZE, len(body)),
            (pycurl.COPYPOSTFIELDS, body),
            headers_option(*(f"{name}: {value}" for name, value in headers.items())),
        )
        origin, deadline = Origin.of(parts, self._hosts.addresses), time.monotonic() + seconds
        response = yield from self._connections.request(origin, target_of(parts), lambda _: None, deadline, options)
        if not 200 <= response.status < 300:
            raise status_error(uri, response.status)

    def _checked(self, uri: str) -> SplitResult:
        parts = normalized(split(uri))
        if "@" in parts.netloc or not self._hosts.allow(parts):
            raise denied(uri)
        return parts

    def _copy(self, uri: str, body: Body, seconds: float, patience: float, allow_endless: bool = False) -> Steps[None]:
        def accept(response: Response) -> Sink | None:
            if not 200 <= response.status < 300:
                return None
            if not allow_endless and response.header("content-type").lower().startswith(_ENDLESS):
                raise InvalidMediaError(
                    f"{shown(uri)} is an endless stream (Motion JPEG), not a file; use 'zoofleet video'"
                )
            return body.decoded(response)

        give_up = time.monotonic() + _WAITS * patience
        where, redirects = uri, 0
        while redirects <= _MAX_REDIRECTS:
            parts = self._checked(where)
            origin = Origin.of(parts, self._hosts.addresses)
            host = origin.authority
            longest = min(patience, give_up - time.monotonic())
            if (pause := (yield from self._throttle.wait(host, uri, max(longest, 0.1)))) is not None:
                raise ThrottledError(f"{shown(uri)}: the server limits the request rate; retry in {pause:.0f} s", pause)
            sent_at = time.monotonic()
            response = yield from self._connections.request(origin, target_of(parts), accept, sent_at + seconds)
            if 200 <= response.status < 300:
                body.finish()
                return
            seconds -= time.monotonic() - sent_at  # waits for the throttle do not count toward the timeout
            headers = {name: response.header(name.lower()) for name in ("Retry-After", "Date", "Location")}
            if (pause := retry_after(response.status, headers)) is not None:
                self._throttle.refused(host, uri, sent_at, pause)
                if pause > longest:
                    raise ThrottledError(f"{shown(uri)}: HTTP status {response.status}; retry in {pause:.0f} s", pause)
                yield pause  # the host itself may not be paused
            elif response.status in _REDIRECTS and response.values("location"):
                # Headers arrive decoded as Latin-1, but servers send UTF-8. Other bytes are passed on unchanged.
                where = urljoin(where, headers["Location"].encode("latin-1").decode(errors="surrogateescape"))
                redirects += 1
            else:
                raise status_error(uri, response.status)
        raise UnavailableError(f"{shown(uri)}: more than {_MAX_REDIRECTS} redirects")


def target_of(parts: SplitResult) -> str:
    """Return the path and query of a URL as a request names them."""
    return quoted(f"{parts.path or '/'}{'?' if parts.query else ''}{parts.query}")
