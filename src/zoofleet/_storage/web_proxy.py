"""The HTTP proxy that the environment names, for connections to web servers."""

from __future__ import annotations

import ipaddress
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import unquote

import urllib3
from urllib3.connection import HTTPConnection
from urllib3.util import Url

from zoofleet._wire.proxies import is_local_host
from zoofleet.errors import FailedPreconditionError

__all__ = ["Forwarded", "host_of", "login_of", "proxy_for"]

_PORTS: Final = {"http": 80, "https": 443}
_LOGIN_REQUIRED: Final = 407


class Forwarded(HTTPConnection):
    """A connection to a proxy that forwards plain HTTP requests to one server.

    Args:
        proxy: the proxy.
        server: the server as `host:port`.
        timeout: seconds for connecting, and for each read.
    """

    def __init__(self, proxy: Url, server: str, timeout: float) -> None:
        super().__init__(host_of(proxy), proxy.port, timeout=timeout)
        self._server = server
        self._login = login_of(proxy)

    def request(  # type: ignore[override]
        self, method: str, url: str, body: bytes | None, headers: Mapping[str, str], **options: Any
    ) -> None:
        """Send a request for a path on the server."""
        super().request(method, f"http://{self._server}{url}", body, {**headers, **self._login}, **options)

    def getresponse(self) -> urllib3.HTTPResponse:  # type: ignore[override]
        """Return the response. A refused proxy login is a failed connection, not the server's answer."""
        response = super().getresponse()
        if response.status == _LOGIN_REQUIRED:
            response.close()
            raise ConnectionError(f"via proxy {self.host}: 407 Proxy Authentication Required")
        return response


def proxy_for(scheme: str, host: str, port: int) -> Url | None:
    """Return the proxy that HTTP_PROXY or HTTPS_PROXY names for a server, unless it is local or NO_PROXY exempts it."""
    proxies = urllib.request.getproxies()
    url = proxies.get(scheme)
    if not url or is_local_host(host) or any(map(urllib.request.proxy_bypass, (host, f"{host}:{port}"))):
        return None
    for network in proxies.get("no", "").split(","):
        with suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(network.strip(), strict=False):
                return None
    accepted = ("http", scheme)  # urllib3 has no TLS to the proxy for plain connections
    with suppress(ValueError):
        proxy = urllib3.util.parse_url(url if "://" in url else f"http://{url}")
        if proxy.host and proxy.scheme in accepted:
            return proxy._replace(port=proxy.port or _PORTS[proxy.scheme])
    raise FailedPreconditionError(
        f"{scheme.upper()}_PROXY is not a supported proxy URL; accepted: http://host:port, "
        "and https://host:port in HTTPS_PROXY"
    )


def host_of(proxy: Url) -> str:
    """Return a proxy's host name or IP address."""
    return (proxy.host or "").strip("[]")


def login_of(proxy: Url) -> dict[str, str]:
    """Return the header with the user and password of a proxy's URL, if it has them."""
    return urllib3.make_headers(proxy_basic_auth=unquote(proxy.auth)) if proxy.auth else {}
