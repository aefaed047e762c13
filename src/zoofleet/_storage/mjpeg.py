"""Motion JPEG cameras at `http:` and `https:` URIs, with Basic or Digest authentication."""

from __future__ import annotations

import math
import re
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final
from urllib.parse import unquote

import urllib3

from zoofleet._storage.connections import PORTS, Connections, Origin
from zoofleet._storage.hosts import Hosts, quoted
from zoofleet._storage.uris import denied, split
from zoofleet.errors import InvalidMediaError, UnavailableError

__all__ = ["WebCameras", "split_jpegs"]

_BLOCK_BYTES: Final = 256 * 1024
_UNAUTHORIZED: Final = 401

_PART: Final = b"--frame\r\nContent-Type: image/jpeg\r\nContent-Length: %d\r\n\r\n%b\r\n"
_MARKER: Final = re.compile(rb"\xff[\xc0-\xcf\xd8-\xfe]")
"""A JPEG marker other than a restart marker. Compressed data cannot contain one."""
_START, _END = 0xD8, 0xD9
_MAX_FRAME_BYTES: Final = 32 * 1024 * 1024


class WebCameras:
    """Reads endless responses from cameras. Redirects are not followed, so that a login reaches no other host.

    Args:
        prefixes: what URIs may begin with; those of other schemes do not matter.
        networks: networks of private addresses in which cameras may be.
        connections: the connection pool.
    """

    def __init__(self, prefixes: Sequence[str], networks: Sequence[str], connections: Connections) -> None:
        self._hosts = Hosts(prefixes, networks, PORTS)
        self._connections = connections

    def check(self, uri: str) -> None:
        """Raise PermissionDeniedError if no prefix allows the URI. It asks no name server."""
        if not self._hosts.allow(split(uri)):
            raise denied(uri)

    def watch(self, uri: str, consume: Callable[[bytes], None]) -> None:
        """Pass a camera's frames to `consume`, as parts of a multipart stream, until it ends the response.

        Raises:
            InvalidMediaError: the camera refuses the request, or the URI is not that of a stream.
            UnavailableError: the camera reports a fault.
        """
        self.check(uri)
        parts = split(uri)
        origin = Origin.of(parts, self._hosts.addresses)
        target = quoted(f"{parts.path or '/'}{'?' if parts.query else ''}{parts.query}")
        headers: dict[str, str] = {}
        while True:
            with self._connections.get(origin, target, headers, math.inf) as response:
                if response.status != _UNAUTHORIZED or headers or parts.username is None:
                    _check_response(response)
                    for jpeg in _frames(response):
                        consume(_PART % (len(jpeg), jpeg))
                    return
                challenges = response.headers.getlist("WWW-Authenticate")
            login = unquote(parts.username), unquote(parts.password or "")
            headers = {"Authorization": _authorization(challenges, f"http://camera{target}", *login)}


def split_jpegs(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield each complete JPEG in a byte stream as soon as it ends.

    Whatever is between them is ignored, because many cameras get multipart boundaries and headers wrong.

    Raises:
        InvalidMediaError: too many bytes came without a complete JPEG.
    """
    buffer, start, position = bytearray(), None, 0
    for block in blocks:
        buffer += block
        while (marker := _MARKER.search(buffer, position)) is not None:
            position = marker.end()
            if buffer[position - 1] == _END:
                if start is not None:
                    yield bytes(buffer[start:position])
                del buffer[:position]
                start, position = None, 0
            elif buffer[position - 1] == _START:  # also after a truncated frame
                start = marker.start()
            elif start is not None:  # a segment, which may contain a thumbnail
                if position + 2 > len(buffer):
                    position = marker.start()
                    break
                position += int.from_bytes(buffer[position : position + 2])
        else:
            position = max(position, len(buffer) - 1)
        if len(buffer) > _MAX_FRAME_BYTES:
            raise InvalidMediaError(f"the source sent {_MAX_FRAME_BYTES} bytes without a JPEG; accepted: Motion JPEG")


def _frames(response: urllib3.HTTPResponse) -> Iterator[bytes]:
    """Yield the JPEGs of a response, unless it is a snapshot that has no Content-Length to say so."""
    jpegs = split_jpegs(iter(lambda: response.read1(_BLOCK_BYTES), b""))
    if not response.headers.get("Content-Type", "").lower().startswith("multipart/"):
        first, second = next(jpegs, None), next(jpegs, None)
        if first is not None and second is None:
            raise InvalidMediaError(
                "the source sends one snapshot, not a live stream of JPEGs; use the camera's RTSP or Motion JPEG URL"
            )
        if second is not None:
            yield second  # the first one is outdated by now
    yield from jpegs


def _check_response(response: urllib3.HTTPResponse) -> None:
    if response.status >= 500:
        raise UnavailableError(f"the source is unavailable: HTTP status {response.status}")
    if response.status >= 300:
        hint = {401: "wrong or missing login", 404: "no such path"}.get(response.status, "")
        hint = "camera redirects are not followed" if response.status < 400 else hint
        raise InvalidMediaError(f"the source refused the request: HTTP status {response.status}{hint and ', '}{hint}")
    kind = response.headers.get("Content-Type", "").partition(";")[0].strip().lower()
    is_other = response.length_remaining is not None or kind.startswith(("text/", "audio/", "video/"))
    if is_other and not kind.startswith(("multipart/", "video/x-motion-jpeg")):
        # Reconnecting to a file would analyze it, and count its objects, again and again.
        raise InvalidMediaError(
            f"the source sends {kind[:60] or 'no content type'}, not a live stream of JPEGs; accepted: Motion JPEG "
            "(multipart/x-mixed-replace)"
        )


def _authorization(challenges: Sequence[str], url: str, user: str, password: str) -> str:
    """Answer a Digest challenge if the camera offers one that urllib supports, and otherwise use Basic."""
    passwords = urllib.request.HTTPPasswordMgrWithDefaultRealm()
    passwords.add_password(None, url, user, password)
    handler: Any = urllib.request.HTTPDigestAuthHandler(passwords)
    offers = [each.partition(" ")[2] for each in challenges if each.lower().startswith("digest ")]
    for offer in offers:
        try:
            fields = urllib.request.parse_keqv_list([*filter(None, urllib.request.parse_http_list(offer))])
            if answer := handler.get_authorization(urllib.request.Request(url), fields):  # noqa: S310 - never opened
                return f"Digest {answer}"
        except (IndexError, OSError, ValueError):  # a malformed challenge, or an unknown algorithm
            continue
    if offers and not any(each.lower().startswith("basic") for each in challenges):
        raise InvalidMediaError("the source requires an unsupported Digest algorithm; set the camera to MD5")
    return urllib3.make_headers(basic_auth=f"{user}:{password}", basic_auth_encoding="utf-8")["authorization"]
