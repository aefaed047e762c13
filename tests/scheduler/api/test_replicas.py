"""Two schedulers behind one address, as on Kubernetes: behind a proxy, and by a name that stands for both."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest
from tests.support.ports import free_port
from tests.support.scheduler.cluster import Cluster
from tests.support.scheduler.queue_steps import MODEL
from tests.support.waiting import until

from zoofleet import AsyncClient, Classify

HOSTS = ("127.0.0.1", "127.0.0.2")
"""One port at both, as pods have it."""


class NameServer(asyncio.DatagramProtocol):
    """Answers for every name with both hosts, as the name server of a cluster does for a headless service."""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, sender: Any) -> None:
        end = data.index(b"\0", 12) + 5  # the question: a name, its type and its class
        is_ipv4 = data[end - 4 : end - 2] == b"\0\1"
        answers = [
            b"\xc0\x0c\0\1\0\1" + struct.pack(">IH", 1, 4) + bytes(map(int, host.split(".")))
            for host in HOSTS
            if is_ipv4
        ]
        header = data[:2] + b"\x81\x80" + struct.pack(">HHHH", 1, len(answers), 0, 0)
        self.transport.sendto(header + data[12:end] + b"".join(answers), sender)


def envoy_config(listens: int, schedulers: int) -> dict[str, Any]:
    """What a proxy needs for us: HTTP/2 on both sides, and no end to calls that last."""
    extension = "type.googleapis.com/envoy.extensions"
    route = {"match": {"prefix": "/"}, "route": {"cluster": "schedulers", "timeout": "0s", "idle_timeout": "0s"}}
    manager = {
        "@type": f"{extension}.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "grpc",
        "codec_type": "HTTP2",
        "stream_idle_timeout": "0s",
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        "http_filters": [
            {"name": "router", "typed_config": {"@type": f"{extension}.filters.http.router.v3.Router"}},
        ],
    }

    def address(host: str, port: int) -> dict[str, Any]:
        return {"address": {"socket_address": {"address": host, "port_value": port}}}

    listener = address(HOSTS[0], listens) | {
        "name": "grpc",
        "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}],
    }
    cluster = {
        "name": "schedulers",
        "type": "STATIC",
        "connect_timeout": "1s",
        "typed_extension_protocol_options": {
            "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
                "@type": f"{extension}.upstreams.http.v3.HttpProtocolOptions",
                "explicit_http_config": {"http2_protocol_options": {}},
            }
        },
        "load_assignment": {
            "cluster_name": "schedulers",
            "endpoints": [{"lb_endpoints": [{"endpoint": address(host, schedulers)} for host in HOSTS]}],
        },
    }
    return {"static_resources": {"listeners": [listener], "clusters": [cluster]}}


@dataclass(frozen=True)
class Proxy:
    """A running Envoy.

    Attributes:
        pid: of its process.
        port: where it listens.
        schedulers: the port at which the schedulers behind it are to listen, at each of the hosts.
    """

    pid: int
    port: int
    schedulers: int


@pytest.fixture
def proxy(tmp_path: Path) -> Iterator[Proxy]:
    """An Envoy before two schedulers that are still to start."""
    port, schedulers = free_port(), free_port()
    config = tmp_path / "envoy.json"
    config.write_text(json.dumps(envoy_config(port, schedulers)))
    envoy = shutil.which("envoy", path=str(Path(sys.executable).parent))
    assert envoy, "no envoy: run scripts/install"
    options = ["--concurrency", "1", "--use-dynamic-base-id", "--log-level", "error"]
    with subprocess.Popen([envoy, "--config-path", str(config), *options]) as process:
        yield Proxy(process.pid, port, schedulers)
        process.terminate()


def hosts_reached(pid: int, port: int) -> set[str]:
    """Return the hosts to whose port a process is connected."""
    return {
        each.raddr.ip.removeprefix("::ffff:")
        for each in psutil.Process(pid).net_connections("tcp")
        if each.status == psutil.CONN_ESTABLISHED and each.raddr.port == port
    }


async def test_calls_go_to_both_schedulers_and_go_on_with_one(cluster: Cluster, proxy: Proxy) -> None:
    names, _ = await asyncio.get_running_loop().create_datagram_endpoint(NameServer, local_addr=(HOSTS[0], 0))
    name = f"dns://{HOSTS[0]}:{names.get_extra_info('sockname')[1]}/zoofleet-schedulers:{proxy.schedulers}"
    addresses = [f"{host}:{proxy.schedulers}" for host in HOSTS]
    first, _ = [(await cluster.start_process(address=address))[0] for address in addresses]

    async def read(client: AsyncClient, job: str) -> set[str]:
        seen: list[str] = []
        async for result in client.read_results(job):
            assert result.error is None
            if not seen:
                first.terminate()
            seen.append(result.item_id)
        assert len(set(seen)) == len(seen)
        return set(seen)

    async with (
        AsyncClient(address=name, retry_timeout=60) as by_name,
        AsyncClient(address=f"{HOSTS[0]}:{proxy.port}", retry_timeout=60) as by_proxy,
    ):

        async def are_reached() -> bool:
            for client in (by_name, by_proxy):
                _ = [worker async for worker in client.list_workers()]
            return all(hosts_reached(pid, proxy.schedulers) == set(HOSTS) for pid in (os.getpid(), proxy.pid))

        await until(are_reached)
        cluster.client = cluster.connect(addresses[1])
        await cluster.start_worker("w", addresses=addresses)
        job = await by_proxy.create_job([b"sleep 0.05 %d" % number for number in range(40)], [Classify(MODEL)])
        assert [len(seen) for seen in await asyncio.gather(read(by_name, job.name), read(by_proxy, job.name))] == [
            40,
            40,
        ]
        assert first.wait(30) == 0
    names.close()
