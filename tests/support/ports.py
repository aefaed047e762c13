"""Ports for servers whose address must be known before they start."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections import deque

_PORTS = range(12_000, 22_000)
"""Below Linux's ephemeral range, which any outgoing connection may take from; so is Redis Cluster's bus at +10,000."""
_MAX_RESERVED = 64
_reserved: deque[int] = deque()


def free_port() -> int:
    """Return an unused port. It is reserved against other test processes by an abstract Unix socket of its name."""
    while True:
        port = random.SystemRandom().choice(_PORTS)
        with socket.socket(socket.AF_UNIX) as lock, socket.socket() as probe:
            try:
                lock.bind(f"\0zoofleet-test-port-{port}")
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            _reserved.append(lock.detach())
        if len(_reserved) > _MAX_RESERVED:
            os.close(_reserved.popleft())
        return port


async def close_server(server: asyncio.Server) -> None:
    """Close a server whose clients may still connect. `close` alone leaks a connection that has just been accepted."""
    for listener in server.sockets:
        asyncio.get_running_loop().remove_reader(listener.fileno())
    for _ in range(3):  # the steps from `accept` to the connection's handler
        await asyncio.sleep(0)
    server.close()
