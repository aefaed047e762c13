"""Reads S3 objects with plain signed GET requests, which take a fraction of the CPU time of a botocore call.

botocore still finds the endpoint, the region and the credentials: the first read from a bucket goes through s3fs, and
later reads follow the route of its request. Any response but the object or a 404 is left to s3fs again.
"""

from __future__ import annotations

import io
import os
import re
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any, Final
from urllib.parse import quote, urlsplit

from botocore.auth import S3SigV4Auth  # type: ignore[import-untyped]
from botocore.awsrequest import AWSRequest  # type: ignore[import-untyped]
from fsspec.asyn import sync
from urllib3.exceptions import HTTPError

from zoofleet._storage.bucket_requests import Block
from zoofleet._storage.connections import READ_SECONDS, Connections, Origin, receive
from zoofleet._storage.uris import ITEM_LIMIT
from zoofleet.errors import FailedPreconditionError

__all__ = ["S3Reads"]

_CREDENTIAL_SECONDS: Final = 60.0
"""How long credentials are cached. botocore renews them at least ten minutes before they expire."""

_BUCKETS: Final = 1024
"""Maximum buckets whose routes are kept."""

_REGION: Final = re.compile(r"AWS4-HMAC-SHA256 Credential=[^,]*/([^/,]+)/s3/aws4_request,")

_sent: Final[ContextVar[list[Any] | None]] = ContextVar("s3_requests", default=None)
"""Collects the requests that botocore sends for the current read."""


@dataclass(frozen=True, slots=True)
class _Route:
    """A bucket's server, the path before its keys, and the signing region, which is empty for unsigned requests."""

    origin: Origin
    path: str
    region: str


class S3Reads:
    """Reads whole objects. Thread-safe.

    Args:
        files: the s3fs file system.
        connections: the size of the connection pool.
    """

    def __init__(self, files: Any, connections: int) -> None:
        self._files = files
        files.s3.meta.events.register("before-send.s3.GetObject", _note_request)
        ca_file = files.session.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")
        self._connections = Connections(connections, ca_file)
        self._routes: dict[str, _Route] = {}
        self._lock = threading.Lock()
        self._credentials: Any = None
        self._credentials_expire = 0.0

    def read(self, uri: str, max_bytes: int, through_s3fs: Callable[[], Block]) -> Block:
        """Return a whole object, by calling `through_s3fs` if a plain request does not get them."""
        bucket, key, _ = self._files.split_path(uri)
        name = quote(key, safe="/~")
        route = self._routes.get(bucket)
        if route is not None and name and (data := self._get(route, name, uri, max_bytes)) is not None:
            return data
        sent: list[Any] = []
        token = _sent.set(sent)
        try:
            data = through_s3fs()
        finally:
            _sent.reset(token)
        if len(self._routes) >= _BUCKETS:
            self._routes.clear()
        if sent and (route := _route_of(sent[-1], name)) is not None:
            self._routes[bucket] = route
        return data

    def _get(self, route: _Route, name: str, uri: str, max_bytes: int) -> Block | None:
        origin, target, headers = route.origin, route.path + name, {}
        if route.region:
            request = AWSRequest("GET", f"{origin.scheme}://{origin.authority}{target}")
            S3SigV4Auth(self._current_credentials(), "s3", route.region).add_auth(request)
            headers = dict(request.headers.items())
        try:
            with self._connections.get(origin, target, headers, time.monotonic() + READ_SECONDS) as response:
                if response.status == 200:
                    data = io.BytesIO()
                    receive(uri, response, data, max_bytes, ITEM_LIMIT, decode=False)
                    return Block.of(data.getvalue(), response.headers)
        except (OSError, HTTPError, HTTPException, FailedPreconditionError):
            return None
        if response.status == 404:
            raise FileNotFoundError(uri)
        return None

    def _current_credentials(self) -> Any:
        async def load() -> Any:
            return await (await self._files.session.get_credentials()).get_frozen_credentials()

        with self._lock:
            if time.monotonic() >= self._credentials_expire:
                self._credentials = sync(self._files.loop, load)
                self._credentials_expire = time.monotonic() + _CREDENTIAL_SECONDS
            return self._credentials


def _note_request(request: Any, **_: object) -> None:
    if (sent := _sent.get()) is not None:
        sent.append(request)


def _route_of(request: Any, name: str) -> _Route | None:
    """Return the route of a successful request for the encoded key `name`; None unless SigV4 or unsigned."""
    url = urlsplit(request.url)
    authorization = request.headers.get("Authorization", b"")
    region = _REGION.match(authorization.decode() if isinstance(authorization, bytes) else authorization)
    if url.query or not url.path.endswith(f"/{name}") or (authorization and region is None):
        return None
    return _Route(Origin.of(url, _by_name), url.path.removesuffix(name), region[1] if region else "")


def _by_name(host: str, _: int) -> list[str]:
    """The endpoint comes from the operator's environment, so its addresses need no check."""
    return [host]
