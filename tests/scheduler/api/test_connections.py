"""Clients spread over replicas: they use all of an address, and connect anew now and then without a failed call."""

from __future__ import annotations

import time

import grpc.aio
import psutil
from grpc_health.v1 import health_pb2, health_pb2_grpc
from tests.support.scheduler.cluster import Cluster

from zoofleet import AsyncClient
from zoofleet.v1 import fleet_pb2, fleet_pb2_grpc


def client_ports(address: str) -> set[int]:
    """The ports from which this process has connections to an address."""
    port = int(address.rpartition(":")[2])
    connections = psutil.Process().net_connections("tcp")
    return {one.laddr.port for one in connections if one.raddr[1:] == (port,)}


async def test_a_connection_of_some_age_is_left_without_a_failed_call(cluster: Cluster) -> None:
    await cluster.start(max_connection_age=0.3)
    ports: set[int] = set()
    async with grpc.aio.insecure_channel(cluster.address) as channel:
        watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        assert await watch.read() != grpc.aio.EOF
        fleet = fleet_pb2_grpc.FleetStub(channel)
        deadline = time.monotonic() + 20
        while len(ports) < 3 and time.monotonic() < deadline:
            await fleet.ListWorkers(fleet_pb2.ListWorkersRequest())  # no retries here: any failure is the test's
            ports |= client_ports(cluster.address)
        assert len(ports) >= 3
        assert not watch.done()
        watch.cancel()


async def test_a_client_uses_all_replicas_and_goes_on_with_those_that_are_left(cluster: Cluster) -> None:
    replicas = [await cluster.start(), await cluster.start()]
    addresses = [replica.address for replica in replicas]
    async with AsyncClient(f"ipv4:{','.join(addresses)}") as client:
        await client.wait_ready()
        while not all(client_ports(address) for address in addresses):
            assert [worker async for worker in client.list_workers()] == []
        await cluster.stop(replicas[0])
        for _ in range(10):
            assert [worker async for worker in client.list_workers()] == []
