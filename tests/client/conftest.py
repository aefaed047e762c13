"""Fixtures for the client's tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from tests.support.client.server import Flaky, Server

from zoofleet import Client


@pytest.fixture
def server() -> Iterator[Server]:
    """A running server."""
    server = Server(Flaky())  # type: ignore[abstract]  # methods that it lacks answer UNIMPLEMENTED
    server.flaky.hold.set()
    server.start()
    yield server
    server.stop()


@pytest.fixture
def client(server: Server) -> Iterator[Client]:
    """A client of `server` that tries again for 20 seconds."""
    with Client(server.address, retry_timeout=20.0) as client:
        yield client
