"""The web server of the status page, held to a few connections."""

from __future__ import annotations

import asyncio
from typing import Final

from zoofleet.scheduler.api.web_server import WebServer
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.monitoring.page.app import make_app
from zoofleet.scheduler.monitoring.page.views import Views

__all__ = ["PageServer"]

_CONNECTIONS: Final = 200
"""Most connections at once. Whoever reaches the port may open them, and gRPC needs file descriptors too."""

_END_SECONDS: Final = 2
"""How long requests may take to end when the scheduler does."""


class PageServer(WebServer):
    """Serves the status page.

    Args:
        config: the scheduler's settings, `status_address` among them.
        views: what the page shows.
    """

    def __init__(self, config: SchedulerConfig, views: Views) -> None:
        self._ending = asyncio.Event()
        app = make_app(config, views, self._ending, is_encrypted=bool(config.tls_certificate))
        address = config.status_address or ""
        super().__init__(config, address, app, "status page", connections=_CONNECTIONS, grace=_END_SECONDS)

    async def close(self) -> None:
        """Listen no more, and end what is being answered."""
        self._ending.set()
        await super().close()
