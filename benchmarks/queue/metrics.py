"""Measures what metrics cost: the CPU time in which a scheduler and a worker answer a scrape, after some work.

Beside that they cost nothing: programs count the same whether somebody asks or not. So the share of a core that metrics
take is this time over the time between two scrapes. Run it with `scripts/bench metrics`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import grpc.aio
from benchmarks.harness.machine import Machine
from benchmarks.harness.noop_model import SCHEDULER, drives, free_port, process_seconds, start

import zoofleet
from zoofleet._local.redis_server import RedisServer

_INTERVAL = 15.0
"""Seconds between two scrapes, as Prometheus does by default."""


def _scrape(url: str) -> None:
    with urllib.request.urlopen(url) as response:
        response.read()


async def run(items: int, scrapes: int) -> None:
    """Measure, and print the figures."""
    with tempfile.TemporaryDirectory(prefix="zf-metrics-") as name, ExitStack() as stack:
        folder = Path(name)
        redis = stack.enter_context(RedisServer(folder / "redis"))
        address, worker, *metrics = (f"127.0.0.1:{free_port()}" for _ in range(4))
        settings = json.dumps({"address": address, "redis_url": redis.url, "metrics_address": metrics[0]})
        servers = [start(stack, ["-c", SCHEDULER, settings], folder / "scheduler.log")]
        settings = json.dumps({"schedulers": [address], "address": worker, "seconds": 0, "metrics_address": metrics[1]})
        servers.append(
            start(stack, ["-m", "benchmarks.harness.noop_model", "--worker", settings], folder / "worker.log")
        )
        async with zoofleet.AsyncClient(worker) as direct, zoofleet.AsyncClient(address) as client:
            await direct.wait_ready(300)
            async with grpc.aio.insecure_channel(address) as channel:
                await drives(client, channel, 4, b"x" * 64)["4 streams"](items)
        print(f"On: {Machine.here()}\nCPU time of a scrape, mean of {scrapes}")
        for who, server, port in zip(("scheduler", "worker"), servers, metrics, strict=True):
            before = process_seconds(server)
            for _ in range(scrapes):
                await asyncio.to_thread(_scrape, f"http://{port}/metrics")
            seconds = (process_seconds(server) - before) / scrapes
            print(f"{who}: {1e3 * seconds:.1f} ms, {100 * seconds / _INTERVAL:.2f} % of a core every {_INTERVAL:g} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=int, default=2000, help="work before the first scrape")
    parser.add_argument("--scrapes", type=int, default=100)
    arguments = parser.parse_args()
    asyncio.run(run(arguments.items, arguments.scrapes))


if __name__ == "__main__":
    main()
