"""The web server of the status page: uvicorn in the scheduler's event loop, held to a few connections."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, Final

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol, RequestResponseCycle

from zoofleet._serving.server.listening import check_openness, tls_context
from zoofleet._wire.address import listening_socket
from zoofleet.errors import UnavailableError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.monitoring.page.app import make_app
from zoofleet.scheduler.monitoring.page.views import Views

__all__ = ["PageServer"]

_log: Final = logging.getLogger(__name__)

_CONNECTIONS: Final = 200
"""Most connections at once. Whoever reaches the port may open them, and gRPC needs file descriptors too."""

_IDLE_SECONDS: Final = 15.0
"""How long a connection may be open without a request on it."""

_END_SECONDS: Final = 2
"""How long requests may take to end when the scheduler does."""


class _Connection(H11Protocol):
    """A connection that shows its certificate to the app, and that ends where no request comes."""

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
        if len(self.connections) > _CONNECTIONS:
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


class PageServer:
    """Serves the status page.

    Args:
        config: the scheduler's settings, `status_address` among them.
        views: what the page shows.

    Attributes:
        address: the host:port at which it listens.

    Raises:
        UnavailableError: the address is taken, or is not one of this machine.
        FailedPreconditionError, InvalidArgumentError: the settings for TLS do not hold, as `listen` says.
    """

    def __init__(self, config: SchedulerConfig, views: Views) -> None:
        address = config.status_address or ""
        check_openness(address, config)
        context = tls_context(config)
        self._ending = asyncio.Event()
        self._ended = asyncio.Event()
        options: dict[str, Any] = {} if context is None else {"ssl_context_factory": lambda *_: context}
        self._server = _Server(
            uvicorn.Config(
                make_app(config, views, self._ending, is_encrypted=context is not None),
                http=_Connection,
                ws="none",
                lifespan="off",
                log_config=None,
                log_level=logging.CRITICAL,  # it has a line for each broken request; the app logs what is ours
                access_log=False,
                server_header=False,
                proxy_headers=False,
                timeout_graceful_shutdown=_END_SECONDS,
                **options,
            )
        )
        try:
            self._socket = listening_socket(address)
        except OSError as error:
            raise UnavailableError(f"cannot serve the status page on {address}: {error}") from None
        host, _, _ = address.rpartition(":")
        self.address = f"{host}:{self._socket.getsockname()[1]}"
        _log.info("status page at %s://%s", "https" if context else "http", self.address)

    async def run(self) -> None:
        """Serve until `close` is called."""
        try:
            await self._server.serve([self._socket])
        finally:
            self._ended.set()

    async def close(self) -> None:
        """Listen no more, and end what is being answered."""
        self._ending.set()
        self._server.should_exit = True
        await self._ended.wait()
