"""Measures how soon the work of a killed process runs elsewhere, and sees that a long chunk runs once.

Schedulers have their default times here, which tests shorten. Run it with `python -m tests.system.chaos.recovery`.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from benchmarks.harness.machine import Machine
from tests.support.scheduler.cluster import Cluster
from tests.support.waiting import until

from zoofleet._local.redis_server import RedisServer
from zoofleet.scheduler import SchedulerConfig


@asynccontextmanager
async def default_cluster() -> AsyncIterator[Cluster]:
    with tempfile.TemporaryDirectory() as name, RedisServer(Path(name, "redis")) as redis:
        cluster = Cluster(redis, Path(name))
        cluster.config = SchedulerConfig(address="127.0.0.1:0", redis_url=redis.url)
        try:
            yield cluster
        finally:
            await cluster.close()


async def begun(cluster: Cluster, count: int) -> None:
    """Wait until workers have begun so many items."""

    async def has() -> bool:
        return len(cluster.executions()) >= count

    await until(has)


async def seconds_after_kill(victim: str) -> float:
    """Kill the scheduler or the worker that has an item, and return the seconds until the item begins again."""
    async with default_cluster() as cluster:
        scheduler, first = await cluster.start_process()
        cluster.client = cluster.connect(first)
        worker = await cluster.start_worker("a", addresses=[first])
        await cluster.client.create([b"sleep 100"])
        await begun(cluster, 1)
        await cluster.start()
        await cluster.start_worker("b", addresses=[first, cluster.address])
        await asyncio.sleep(random.uniform(1, 3))  # anywhere between two heartbeats
        assert len(cluster.executions()) == 1
        {"scheduler": scheduler, "worker": worker}[victim].kill()
        killed = time.monotonic()
        await begun(cluster, 2)
        return time.monotonic() - killed


async def runs_of_a_long_chunk(seconds: float) -> int:
    """Return how often two schedulers have two workers begin an item that takes so long."""
    async with default_cluster() as cluster:
        await cluster.start()
        _, other = await cluster.start_process()
        for name in "ab":
            await cluster.start_worker(name, addresses=[cluster.address, other])
        job = await cluster.client.create([b"sleep %f" % seconds])
        await asyncio.sleep(seconds)
        (result,) = (await cluster.client.results(job)).values()
        assert not result.HasField("error"), result.error
        return len(cluster.executions())


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=5, help="of each kind of process")
    parser.add_argument("--seconds", type=float, default=300, help="that the long chunk takes")
    given = parser.parse_args()
    print(f"On: {Machine.here()}")
    for victim in ("worker", "scheduler"):
        times = [f"{await seconds_after_kill(victim):.1f}" for _ in range(given.kills)]
        print(f"SIGKILL of a {victim}: its work ran elsewhere after {', '.join(times)} s", flush=True)
    runs = await runs_of_a_long_chunk(given.seconds)
    print(f"runs of a chunk of {given.seconds:g} s: {runs}")
    if runs != 1:
        raise SystemExit(1)


if __name__ == "__main__":
    asyncio.run(main())
