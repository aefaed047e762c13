"""A client of Redis that spends a fraction of redis-py's time on a script, which a short job takes several of."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, Final

import hiredis
from redis.asyncio import ConnectionPool, Redis
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import InvalidResponse, RedisError
from redis.exceptions import TimeoutError as RedisTimeoutError

_MANY: Final = 32
"""Arguments from which on a command is packed here. Fewer may be large ones, which redis-py sends without a copy."""


class LightRedis(Redis):
    """A client that runs scripts and reads items on connections that it keeps, past redis-py's pool and streams.

    It tries nothing again, as the clients that `connect` makes. Its pool must have room for as many connections as run
    scripts at once, beside those of other commands.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._idle: list[_Line] = []

    async def execute_command(self, *args: Any, **options: Any) -> Any:
        """Run a command, and return its reply."""
        if args[0] not in ("EVALSHA", "HMGET"):
            return await super().execute_command(*args, **options)  # type: ignore[no-untyped-call]
        line = await self._take()
        try:
            reply = await line.ask(args)
        except BaseException:
            await self._drop(line)  # a reply may still come
            raise
        self._idle.append(line)
        if isinstance(reply, RedisError):
            raise reply
        return reply

    async def _take(self) -> _Line:
        while self._idle:
            line = self._idle.pop()
            if not line.is_closed:
                return line
            await self._drop(line)
        return _Line(await self.connection_pool.get_connection())  # type: ignore[no-untyped-call]

    async def _drop(self, line: _Line) -> None:
        """Close a connection, and let the pool connect it anew when it needs one."""
        await line.connection.disconnect(nowait=True)
        await self.connection_pool.release(line.connection)


class _Line(asyncio.Protocol):
    """A connection that redis-py has opened, with its login and TLS, and that now carries one command at a time.

    Args:
        connection: the connection. Nobody else reads from it any more, until it is disconnected.
    """

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self._transport = connection._writer.transport
        self._before = self._transport.get_protocol()
        self._parser = hiredis.Reader(protocolError=InvalidResponse, replyError=connection._parser.parse_error)
        self._loop = asyncio.get_running_loop()
        self._reply: asyncio.Future[Any] | None = None
        self._transport.set_protocol(self)

    @property
    def is_closed(self) -> bool:
        """Whether the server has closed it, or it was closed here."""
        return bool(self._transport.is_closing())

    async def ask(self, command: tuple[Any, ...]) -> Any:
        """Send a command, and return the reply, which is an exception where Redis refuses the command."""
        self._reply = reply = self._loop.create_future()
        expiry = self._loop.call_later(self.connection.socket_timeout, self._expire)
        try:
            self._transport.write(hiredis.pack_command(command))
            return await reply
        finally:
            expiry.cancel()

    def data_received(self, data: bytes) -> None:
        """Take what the server sends."""
        try:
            self._parser.feed(data)
            reply = self._parser.gets()
        except RedisError as error:
            self._fail(error)
            return
        if reply is not False and self._reply is not None and not self._reply.done():
            self._reply.set_result(reply)

    def connection_lost(self, error: Exception | None) -> None:
        """Take note of the connection's end, and tell redis-py."""
        self._fail(RedisConnectionError(f"the connection was lost: {error or 'closed by the server'}"))
        self._before.connection_lost(error)

    def _expire(self) -> None:
        self._fail(RedisTimeoutError("no reply in time"))

    def _fail(self, error: RedisError) -> None:
        if self._reply is not None and not self._reply.done():
            self._reply.set_exception(error)


def lighten(pool: ConnectionPool) -> None:
    """Have a pool, which has no connection yet, make connections that cost less.

    They pack commands with many arguments by hiredis, which takes a fifth of the time that redis-py's joining in Python
    does. And they limit the time of a write without the task of its own that `asyncio.wait_for` makes for each.
    """
    base: Any = pool.connection_class

    class Connection(base):  # type: ignore[misc]
        socket_timeout: float | None

        def pack_command(self, *args: Any) -> list[bytes]:
            return [hiredis.pack_command(args)] if len(args) >= _MANY else super().pack_command(*args)

        async def send_packed_command(self, command: bytes | str | Iterable[bytes], check_health: bool = True) -> None:
            timeout, self.socket_timeout = self.socket_timeout, None
            try:
                async with asyncio.timeout(timeout):
                    await super().send_packed_command(command, check_health)
            except TimeoutError:
                raise RedisTimeoutError("Timeout writing to socket") from None
            finally:
                self.socket_timeout = timeout

    pool.connection_class = Connection
