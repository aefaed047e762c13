"""A Redis Cluster: our slot moves, and its node dies, while a job runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest
from redis.crc import key_slot
from tests.support.scheduler.cluster import SHORT_TIMEOUTS, Cluster
from tests.support.scheduler.redis_servers import SLOT, ClusterNodes, Node, clustered
from tests.support.scheduler.retrying import create, finished
from tests.support.waiting import until

from zoofleet.errors import UnavailableError
from zoofleet.scheduler.store import keys

pytestmark = pytest.mark.slow

LARGE = b"sleep 0.01 " + bytes(10_000)
"""An item that is read by a command of its own after its claim, which must find the slot too."""


@pytest.fixture
async def servers(redis_installed: None, tmp_path: Path) -> AsyncIterator[ClusterNodes]:
    async with clustered(tmp_path / "redis") as servers:
        yield servers


@pytest.fixture
async def cluster(servers: ClusterNodes, tmp_path: Path) -> AsyncIterator[Cluster]:
    cluster = Cluster(cast("Any", servers), tmp_path, **SHORT_TIMEOUTS)
    yield cluster
    await cluster.close()


async def begin_move(source: Node, target: Node) -> None:
    ids = [(await node.client.execute_command("CLUSTER MYID")).decode() for node in (source, target)]
    await target.client.execute_command("CLUSTER SETSLOT", SLOT, "IMPORTING", ids[0])
    await source.client.execute_command("CLUSTER SETSLOT", SLOT, "MIGRATING", ids[1])


async def move(source: Node, target: Node, count: int) -> int:
    """Move keys as `redis-cli --cluster reshard` does, which fails where one is on both nodes; return how many."""
    found = await source.client.execute_command("CLUSTER GETKEYSINSLOT", SLOT, count)
    if found:
        await source.client.execute_command("MIGRATE", "127.0.0.1", target.port, "", 0, 5000, "KEYS", *found)
    return len(found)


async def end_move(nodes: list[Node], target: Node) -> None:
    owner = (await target.client.execute_command("CLUSTER MYID")).decode()
    for node in [target, *(node for node in nodes if node is not target)]:
        await node.client.execute_command("CLUSTER SETSLOT", SLOT, "NODE", owner)


async def test_the_slot_moves_under_a_running_job(cluster: Cluster, servers: ClusterNodes) -> None:
    assert key_slot(keys.ROOT.encode()) == SLOT
    first, _, source, _ = servers.nodes
    await cluster.start()
    await cluster.start_worker("w")
    running = await create(cluster, [LARGE] * 300)
    await until(lambda: committed(cluster, running, 20))
    waiting = asyncio.create_task(create(cluster, [b"x"] * 5))
    await begin_move(source, first)
    while await move(source, first, 3):
        # No script runs anywhere while keys are on both sides: it would take what is on the other one for missing.
        with pytest.raises(UnavailableError, match="moving our slot"):
            await cluster.store.run("reap", 4, b"", 1000)
        # What reads one key is led to where it is.
        assert (await cluster.queue.get(running.removeprefix("jobs/"))).items == 300
    await end_move(servers.nodes[:3], first)
    assert sorted(await finished(cluster, running)) == sorted(f"item-{index}" for index in range(300))
    assert len(await finished(cluster, await waiting)) == 5
    assert await source.client.execute_command("CLUSTER COUNTKEYSINSLOT", SLOT) == 0


async def test_events_reach_every_scheduler(cluster: Cluster) -> None:
    heard: list[str] = []
    listening = asyncio.create_task(cluster.store.listen())
    with cluster.store.listening("worker", heard.append):
        await until(lambda: asyncio.sleep(0, heard == [""]))  # it has subscribed
        await cluster.store.run("unregister", "w", "w")
        await until(lambda: asyncio.sleep(0, heard == ["", "w"]))
    listening.cancel()
    await asyncio.wait([listening])


async def committed(cluster: Cluster, name: str, count: int) -> bool:
    return (await cluster.client.get(name)).committed_count >= count


async def test_the_slots_node_dies_under_a_running_job(cluster: Cluster, servers: ClusterNodes) -> None:
    _, _, owner, replica = servers.nodes
    await cluster.start(min_replicas=1, replicas_timeout=0.4)
    await cluster.start_worker("w")
    jobs: dict[str, int] = {}
    for count in (300, 7):
        jobs[await create(cluster, [LARGE] * count)] = count
    await until(lambda: committed(cluster, next(iter(jobs)), 20))
    owner.kill()

    async def replaced() -> Any:
        return await replica.field("replication", "role") == "master"

    await until(replaced)
    owner.start()  # as the other's replica, without which nothing would count
    for name, count in jobs.items():
        assert sorted(await finished(cluster, name)) == sorted(f"item-{index}" for index in range(count))
