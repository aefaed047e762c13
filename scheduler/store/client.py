"""Makes the redis-py client for a `redis_url`."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from redis.asyncio import ConnectionPool, Redis, RedisCluster, Sentinel
from redis.asyncio.cluster import ClusterNode
from redis.asyncio.connection import SSLConnection, parse_url
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import SentinelConnectionPool
from redis.backoff import NoBackoff
from redis.credentials import CredentialProvider

from zoofleet.scheduler.store.url import RedisUrl, Setup

MAX_CONNECTIONS: Final = 32
"""Most connections to one server that are in use at once."""

_GREETING_SECONDS: Final = 1.0


class PasswordFile(CredentialProvider):
    """A login whose password is read from its file for each new connection, so that it can be changed while we run.

    Args:
        username: the ACL user; empty for the default one.
        path: the file that holds nothing but the password; white space around it does not count.
    """

    def __init__(self, username: str, path: str) -> None:
        self._username = username
        self._path = Path(path)

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        """Return the login as redis-py wants it."""
        password = self._path.read_text(encoding="utf-8").strip()
        return (self._username, password) if self._username else (password,)

    async def get_credentials_async(self) -> tuple[str] | tuple[str, str]:
        """Return the login as redis-py wants it."""
        return await asyncio.to_thread(self.get_credentials)


class Sentinels(Sentinel):
    """The Sentinels, of which one search at a time asks for the primary, for all connections that need it.

    redis-py moves the one that answered to the front of its list; searches side by side would put one Sentinel there
    several times and forget others, until the last one that is known dies.
    """

    _search: asyncio.Task[tuple[str, int]] | None = None

    async def discover_master(self, service_name: str) -> tuple[str, int]:
        """Return host and port of the primary."""
        if self._search is None:
            self._search = asyncio.create_task(super().discover_master(service_name))
            self._search.add_done_callback(self._end_search)
        return await asyncio.shield(self._search)

    async def aclose(self) -> None:
        """Close the connections to the Sentinels."""
        if self._search is not None:
            self._search.cancel()
            await asyncio.wait([self._search])
        await super().aclose()

    def _end_search(self, search: asyncio.Task[tuple[str, int]]) -> None:
        self._search = None
        if not search.cancelled():
            search.exception()  # seen, also where nobody waits for it any more


def connect(url: RedisUrl, timeout: float, password: str | None = None, password_file: str | None = None) -> Any:
    """Return a client for the server, the primary or the cluster of a URL. It connects when it is first used.

    No client of these tries a command again whose answer was lost. All of them take `execute_command`, `pipeline`,
    `pubsub` and `aclose`, and are untyped because redis-py types them for their sync twins as well.

    Args:
        url: the URL.
        timeout: the seconds that a command, or making a connection, may take.
        password: the password where the URL has none.
        password_file: the file with the password where the URL has none.
    """
    options: dict[str, Any] = dict(parse_url(url.plain))
    common: dict[str, Any] = {
        "socket_timeout": timeout,
        "socket_connect_timeout": timeout,
        "retry": Retry(NoBackoff(), 0),
        "protocol": 2,  # Redis 6.2 greets RESP3 clients with errors about newer features
        **_login(*url.login, password, password_file),
    }
    if url.setup is Setup.SINGLE:
        return Redis.from_pool(ConnectionPool(**(common | options)))
    secure = options.pop("connection_class", None) is SSLConnection
    for name in ("host", "port"):
        options.pop(name, None)
    if url.setup is Setup.CLUSTER:
        options.pop("db", None)
        return RedisCluster(
            startup_nodes=[ClusterNode(host, port) for host, port in url.hosts],
            require_full_coverage=False,  # only our slot matters, and its node says where it is not served
            reinitialize_steps=0,  # learning all slots anew closes connections that are in use
            ssl=secure,
            **(common | options),
        )
    tls = {name: value for name, value in options.items() if name.startswith("ssl_")}
    sentinels: Any = Sentinels(  # type: ignore[no-untyped-call]
        url.hosts,
        sentinel_kwargs={
            # The first Sentinels may be those that are away; the time is for asking all of them.
            "socket_timeout": timeout / len(url.hosts),
            "socket_connect_timeout": timeout / len(url.hosts),
            "retry": Retry(NoBackoff(), 0),
            "protocol": 2,
            "ssl": secure,
            **tls,
            **_login(*url.sentinel_login, None, None),
        },
    )
    return sentinels.master_for(url.primary, ssl=secure, **(common | options))


async def greeting(url: RedisUrl) -> str:
    """Return the error that a server sends a new connection unasked, as in protected mode, or "" if it sends none.

    redis-py misses it: it writes first, which resets the connection that the server has closed.
    """
    with suppress(OSError, ValueError):  # TimeoutError is an OSError
        async with asyncio.timeout(_GREETING_SECONDS):
            reader, writer = await asyncio.open_connection(*url.hosts[0])
            with closing(writer):
                return (await reader.readline()).decode(errors="replace")
    return ""


async def disconnect(client: Any) -> None:
    """Close all connections of a client that `connect` has made."""
    await client.aclose()
    pool = getattr(client, "connection_pool", None)
    if isinstance(pool, SentinelConnectionPool):
        await pool.sentinel_manager.aclose()


def _login(username: str, own_password: str, password: str | None, password_file: str | None) -> dict[str, Any]:
    if password_file and not own_password:
        return {"credential_provider": PasswordFile(username, password_file)}
    return {"username": username or None, "password": own_password or password or None}


class Cancellable:
    """A block that raises CancelledError at its end where it has swallowed one.

    redis-py writes within `asyncio.wait_for`, which before Python 3.12 does that where both come at once. A task of
    ours would then go on for ever, and the process would not end.
    """

    __slots__ = ("_before", "_task")

    def __enter__(self) -> None:
        self._task = asyncio.current_task()
        self._before = self._task.cancelling() if self._task else 0

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if error is None and self._task and self._task.cancelling() > self._before:
            raise asyncio.CancelledError
