"""Whose calls a server takes: everybody's, or those of its own user on its own machine."""

from __future__ import annotations

import asyncio
import ipaddress
import os
import re
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import grpc.aio

from zoofleet._serving.handlers import guarded
from zoofleet.errors import PermissionDeniedError

__all__ = ["OwnUserOnly", "check_own_user"]

_SOCKETS: Final = (("/proc/net/tcp", ""), ("/proc/net/tcp6", "0000000000000000FFFF0000"))
"""The kernel's tables of sockets, with what precedes an IPv4 address in each: clients may use sockets of both kinds."""

_ESTABLISHED: Final = "01"
_PEER: Final = re.compile(r"ipv4:([\d.]+):(\d+)")


class OwnUserOnly(grpc.aio.ServerInterceptor):
    """Refuses calls that are not of this process's user, or of root, over this machine's loopback.

    The kernel says who owns the other end of a connection, so there is no secret to keep.
    """

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any) -> Any:
        handler = await continuation(handler_call_details)
        return None if handler is None else guarded(handler, _own_user)


@asynccontextmanager
async def _own_user(context: grpc.aio.ServicerContext[Any, Any]) -> AsyncIterator[None]:
    await asyncio.to_thread(check_own_user, context.peer())
    yield


def check_own_user(peer: str) -> None:
    """Raise PermissionDeniedError unless a peer, as gRPC writes it, is a program of this process's user, or of root."""
    if _owner(peer) not in (os.geteuid(), 0):
        raise PermissionDeniedError(
            f"this server takes calls only of programs of its own user (id {os.geteuid()}) on its own machine, since "
            "its setting callers (ZOOFLEET_CALLERS) is own-user"
        )


def _owner(peer: str) -> int | None:
    """Return the id of the user who has the other end of a connection. None where that is not known."""
    match = _PEER.fullmatch(peer)
    if match is None or not ipaddress.ip_address(match[1]).is_loopback:
        return None
    # The kernel writes the address as a number in the machine's own order of bytes.
    (address,) = struct.unpack("=I", socket.inet_aton(match[1]))
    local = f"{address:08X}:{int(match[2]):04X}"
    for table, before in _SOCKETS:
        with suppress(FileNotFoundError), Path(table).open(encoding="ascii") as sockets:
            for line in sockets:
                fields = line.split()
                # A socket that its owner has closed counts as root's, so only connections that stand tell anything.
                if fields[1] == before + local and fields[3] == _ESTABLISHED:
                    return int(fields[7])
    return None
