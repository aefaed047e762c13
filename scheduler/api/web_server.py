"""The web server of the HTTP API and the status page: uvicorn in the scheduler's event loop, with its TLS."""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import ssl
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import uvicorn
from starlette.requests import Request
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol, RequestResponseCycle

from zoofleet._serving.auth.local_peer import check_own_user
from zoofleet._serving.auth.revocations import Revocations
from zoofleet._serving.server.listening import check_openness, tls_context
from zoofleet._wire.address import listening_socket
from zoofleet._wire.credentials import is_loopback
from zoofleet.errors import PermissionDeniedError, UnavailableError
from zoofleet.scheduler.config import SchedulerConfig

__all__ = ["PeerCheck", "WebServer", "certificate_names"]

_log: Final = logging.getLogger(__name__)

_IDLE_SECONDS: Final = 75.0
"""How long a connection may be open without a request on it. Load balancers reuse theirs for 60 s."""


class _Connection(H11Protocol):
    """A connection that shows its certificate to the app, and that ends where no request comes."""

    def __init__(self, *arguments: Any, limit: int, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._limit = limit

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        tls = transport.get_extra_info("ssl_object")
        shown = tls.getpeercert(binary_form=True) if tls is not None else None
        # Each request gets a copy as its `state`.
        self.app_state = {
            **self.app_state,
            "certificate": transport.get_extra_info("peercert") or {},
            "certificate_pem": ssl.DER_cert_to_PEM_cert(shown).encode() if shown else b"",
        }
        if len(self.connections) > self._limit:
            transport.abort()
        else:
            self.loop.call_later(_IDLE_SECONDS, self._look, None)

    def _look(self, last: object) -> None:
        """End the connection where nobody reads its end, or where no request is answered and none was since `last`."""
        answer: RequestResponseCycle | None = self.cycle
        is_idle = answer is None or answer.response_complete
        if self.transport.is_closing() or (is_idle and answer is last):
            self.transport.abort()
        else:
            self.loop.call_later(_IDLE_SECONDS, self._look, answer)


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Generator[None, None, None]:
        """Leave signals to the scheduler."""
        yield


class WebServer:
    """Serves an ASGI app.

    Args:
        config: the scheduler's settings, for TLS.
        address: the host:port to listen on.
        app: what to serve.
        name: what the log and errors call it.
        connections: the maximum number of open connections.
        grace: the seconds in which requests may finish after `close`.
        header_bytes: the maximum size of an incomplete request line with headers.

    Attributes:
        address: the host:port at which it listens.

    Raises:
        UnavailableError: the address is taken, or is not one of this machine.
        FailedPreconditionError, InvalidArgumentError: the settings for TLS do not hold, as `listen` says.
    """

    def __init__(
        self,
        config: SchedulerConfig,
        address: str,
        app: ASGIApp,
        name: str,
        *,
        connections: int,
        grace: float,
        header_bytes: int | None = None,
    ) -> None:
        check_openness(address, config)
        context = tls_context(config)
        self._ended = asyncio.Event()
        options: dict[str, Any] = {"http": functools.partial(_Connection, limit=connections)}
        if context is not None:
            options["ssl_context_factory"] = lambda *_: context
        self._server = _Server(
            uvicorn.Config(
                app,
                ws="none",
                lifespan="off",
                log_config=None,
                log_level=logging.CRITICAL,  # it has a line for each broken request; the app logs what is ours
                access_log=False,
                server_header=False,
                proxy_headers=False,
                timeout_keep_alive=math.ceil(_IDLE_SECONDS),
                timeout_graceful_shutdown=math.ceil(grace),
                h11_max_incomplete_event_size=header_bytes,
                **options,
            )
        )
        try:
            self._socket = listening_socket(address)
        except OSError as error:
            raise UnavailableError(f"cannot serve the {name} on {address}: {error}") from None
        host, _, _ = address.rpartition(":")
        self.address = f"{host}:{self._socket.getsockname()[1]}"
        _log.info("%s at %s://%s", name, "https" if context else "http", self.address)

    async def run(self) -> None:
        """Serve until `close` is called."""
        try:
            await self._server.serve([self._socket])
        finally:
            self._ended.set()

    async def close(self) -> None:
        """Listen no more, and end what is being answered."""
        self._server.should_exit = True
        await self._ended.wait()


class PeerCheck:
    """Rejects other users of the machine, revoked certificates and rebound host names.

    Args:
        config: the scheduler's settings.
        address: the host:port that the server listens on.
    """

    def __init__(self, config: SchedulerConfig, address: str) -> None:
        self._for_own_user = config.callers == "own-user"
        self._revocations = None if config.tls_client_crl is None else Revocations(config.tls_client_crl)
        # A site whose name is made to point to this machine could read in the name of whoever visits it. Where callers
        # say who they are, it would have no credentials.
        self._for_local_names = not config.authenticates and is_loopback(address)

    async def check(self, request: Request) -> None:
        """Raise PermissionDeniedError or UnauthenticatedError unless the request may go on to authentication."""
        host = request.headers.get("host", "")
        if self._for_local_names and not is_loopback(host if ":" in host.rpartition("]")[2] else f"{host}:80"):
            raise PermissionDeniedError(f"the host is {host[:80]!r}; accepted: this machine only, at localhost")
        if self._for_own_user:
            await check_own_user(request.client, [request.scope["server"]])
        if self._revocations is not None:
            self._revocations.check(request.state.certificate_pem)


def certificate_names(request: Request) -> Sequence[str]:
    """Return the names in a client's certificate as gRPC tells them: alternative names, or else the common name."""
    certificate = request.state.certificate
    names = [str(value) for _, value in certificate.get("subjectAltName", ())]
    subject = (pair for part in certificate.get("subject", ()) for pair in part)
    return names or [str(value) for key, value in subject if key == "commonName"]
