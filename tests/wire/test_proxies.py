"""Which gRPC connections use a proxy."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator

import grpc.aio
import pytest
from tests.support.ports import close_server

from zoofleet import AsyncClient
from zoofleet._serving.auth.settings import SecuritySettings
from zoofleet._serving.server.listening import own_credentials
from zoofleet._wire.proxies import bypass_for_loopback, is_local_target
from zoofleet.errors import UnavailableError

REMOTE = "scheduler.test:50051"


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("no_proxy", "")


@pytest.fixture
async def requests(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[asyncio.Queue[bytes]]:
    """The request lines that reach a proxy, which refuses them all."""
    lines = asyncio.Queue()

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            lines.put_nowait(await reader.readline())
        finally:
            writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy:
        for name in ("http_proxy", "https_proxy"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        yield lines
        await close_server(proxy)


@pytest.fixture
async def port() -> AsyncIterator[int]:
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield port
    await server.stop(None)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "dns:///localhost"])
async def test_clients_reach_this_machine_directly(host: str, port: int, requests: asyncio.Queue[bytes]) -> None:
    async with AsyncClient(f"{host}:{port}") as client:
        await client.wait_ready(60)
    assert requests.empty()


async def test_clients_reach_other_machines_through_the_proxy(requests: asyncio.Queue[bytes]) -> None:
    async with AsyncClient(REMOTE) as client:
        with pytest.raises(UnavailableError, match="through the proxy in https_proxy"):
            await client.wait_ready(0.1)
        assert (await requests.get()).startswith(f"CONNECT {REMOTE} ".encode())


async def test_servers_use_only_grpc_proxy(
    port: int, requests: asyncio.Queue[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zoofleet._wire.credentials.is_local_target", lambda _: False)
    credentials = own_credentials(SecuritySettings())
    async with credentials.channel(f"127.0.0.1:{port}") as channel:
        await asyncio.wait_for(channel.channel_ready(), 60)
    assert requests.empty()
    monkeypatch.setenv("grpc_proxy", os.environ["https_proxy"])
    async with credentials.channel(REMOTE) as channel:
        channel.get_state(try_to_connect=True)
        assert (await requests.get()).startswith(f"CONNECT {REMOTE} ".encode())


def test_local_targets() -> None:
    local = ["127.8.0.1:1", "[::1]:1", "0.0.0.0:1", "LOCALHOST", "a.localhost.:1", "ipv4:127.0.0.1:1", "unix:/a"]
    remote = ["10.0.0.1:1", "[fd00::1]:1", "localhost.example.com:1", "notlocalhost:1"]
    assert [target for target in local + remote if is_local_target(target)] == local


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, ""),
        ({"HTTPS_PROXY": "a:1"}, "localhost,127.0.0.1,::1"),
        ({"http_proxy": "a:1", "NO_PROXY": ".test,localhost"}, ".test,localhost,127.0.0.1,::1"),
        ({"http_proxy": "a:1", "no_proxy": "*"}, "*"),
    ],
)
def test_libraries_are_told_to_bypass_the_proxy_for_loopback(
    variables: dict[str, str], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    bypass_for_loopback()
    assert os.environ["no_proxy"] == expected
