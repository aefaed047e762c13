"""Two schedulers behind one address, as on Kubernetes: behind a proxy, and by a name that stands for both."""

from __future__ import annotations

import asyncio
import os
import struct
import subprocess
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
from zoofleet._local.conda_forge import program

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


NGINX_CONFIG = """
daemon off;
master_process off;
pid {folder}/nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path {folder};
    proxy_temp_path {folder};
    fastcgi_temp_path {folder};
    scgi_temp_path {folder};
    uwsgi_temp_path {folder};
    upstream schedulers {{
        server {hosts[0]}:{schedulers} max_fails=0;
        server {hosts[1]}:{schedulers} max_fails=0;
        keepalive 8;
    }}
    server {{
        listen {hosts[0]}:{port};
        http2 on;
        client_max_body_size 0;
        location / {{
            grpc_pass grpc://schedulers;
            grpc_read_timeout 24h;
            grpc_send_timeout 24h;
        }}
    }}
}}
"""
"""What a proxy needs: HTTP/2 on both sides, and no limit on a call's duration or size."""


@dataclass(frozen=True)
class Proxy:
    """A running nginx.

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
    """An nginx in front of two schedulers that are still to start."""
    port, schedulers = free_port(), free_port()
    config = tmp_path / "nginx.conf"
    config.write_text(NGINX_CONFIG.format(folder=tmp_path, hosts=HOSTS, port=port, schedulers=schedulers))
    user = ["-g", "user root;"] if os.geteuid() == 0 else []  # the default needs a group that Debian lacks
    with subprocess.Popen([program("nginx", "nginx=1"), "-c", config, "-e", "stderr", *user]) as process:
        yield Proxy(process.pid, port, schedulers)
        process.terminate()


def hosts_reached(pid: int, port: int) -> set[str]:
    """Return the hosts to whose port a process is connected."""
    return {
        each.raddr.ip.removeprefix("::ffff:")
        for each in psutil.Process(pid).net_connections("tcp")
        if each.status == psutil.CONN_ESTABLISHED and each.raddr.port == port
    }


@pytest.mark.slow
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
