"""The page that Prometheus reads, and what keeps it small and the server safe from those who read it."""

from __future__ import annotations

import asyncio
import random
import socket
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterable
from contextlib import ExitStack

import pytest
from prometheus_client import CollectorRegistry, Histogram, generate_latest
from prometheus_client.core import Metric

from zoofleet._serving.telemetry.histograms import OTHER, SECONDS, Buckets, Names
from zoofleet._serving.telemetry.metrics import MetricsServer, gauge, histogram, with_most
from zoofleet._wire.address import is_host_port
from zoofleet.errors import UnavailableError


class Source:
    """Metrics that may fail to be read."""

    def __init__(self) -> None:
        self.error: Exception | None = None

    async def read(self) -> Iterable[Metric]:
        if self.error is not None:
            raise self.error
        return [gauge("zoofleet_tries", "Tries.", {'a"b\n': 3}, "tenant")]


@pytest.fixture
def source() -> Source:
    return Source()


@pytest.fixture
async def server(source: Source) -> AsyncIterator[MetricsServer]:
    server = MetricsServer("127.0.0.1:0", source.read)
    yield server
    await server.close()


async def scrape(address: str) -> str:
    def read() -> str:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=20) as response:
            page: bytes = response.read()
            return page.decode()

    return await asyncio.to_thread(read)


async def test_a_page_has_the_metrics_and_those_of_the_process(server: MetricsServer) -> None:
    page = await scrape(server.address)
    assert 'zoofleet_tries{tenant="a\\"b\\n"} 3.0' in page
    assert "process_resident_memory_bytes" in page


async def test_a_scrape_fails_where_the_metrics_cannot_be_read(server: MetricsServer, source: Source) -> None:
    source.error = UnavailableError("secret")
    with pytest.raises(urllib.error.HTTPError) as caught:
        await scrape(server.address)
    with caught.value as answer:
        assert answer.code == 503 and b"secret" not in answer.read()
    source.error = None
    await scrape(server.address)


async def test_a_taken_address_is_refused(server: MetricsServer, source: Source) -> None:
    with pytest.raises(UnavailableError, match=f"cannot serve metrics on {server.address}"):
        MetricsServer(server.address, source.read)


async def test_connections_that_say_nothing_take_few_threads(server: MetricsServer) -> None:
    host, _, port = server.address.rpartition(":")
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection((host, int(port)))) for _ in range(30)]
        for connection in idle:
            connection.settimeout(20)
        # Those beyond the limit are closed, at once.
        assert await asyncio.to_thread(lambda: [each.recv(1) for each in idle[8:]]) == [b""] * 22

    async def is_free() -> bool:
        try:
            return "zoofleet_tries" in await scrape(server.address)
        except (OSError, urllib.error.URLError):
            return False

    async with asyncio.timeout(30):
        while not await is_free():  # noqa: ASYNC110 - what it waits for are threads
            await asyncio.sleep(0.05)


def test_a_histogram_is_what_prometheus_client_makes() -> None:
    registry = CollectorRegistry()
    expected = Histogram("x", "Text.", buckets=SECONDS, registry=registry)
    buckets = Buckets(SECONDS)
    values = [*SECONDS, 0.0, 99.0, *(random.Random(0).expovariate(2) for _ in range(500))]
    for value in values:
        expected.observe(value)
        buckets.add(value)

    class Ours:
        def collect(self) -> Iterable[Metric]:
            return [histogram("x", "Text.", {(): buckets})]

    ours = generate_latest(Ours()).decode()
    theirs = generate_latest(registry).decode()
    assert ours.splitlines() == [line for line in theirs.splitlines() if "_created" not in line]


def test_few_series_stand_for_many_names() -> None:
    values = {f"t{n}": float(n) for n in range(100)}
    most = with_most(values, 3)
    assert most == {"t99": 99, "t98": 98, "t97": 97, OTHER: sum(range(97))}
    assert with_most({"a": 1}, 1) == {"a": 1}
    names = Names(2)
    # The same ones for ever, or the rates of counters would jump.
    assert [names.label(name) for name in ("a", "b", "c", "a", "c")] == ["a", "b", OTHER, "a", OTHER]


def test_an_address_has_a_host_and_a_port() -> None:
    assert all(map(is_host_port, ("0.0.0.0:9090", "[::1]:0", "localhost:65535", ":9090")))
    assert not any(map(is_host_port, ("9090", "a:", "a:b", "a:65536", "::1:9090", "a b:1", "http://a:1")))
