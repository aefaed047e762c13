"""Measures how long a small tenant waits for its results, alone and beside a tenant that floods the same cluster.

Redis, scheduler and worker are real ones around models that sleep (`benchmarks/harness/noop_model.py`). The other
tenant has a hundred times the items of the small one's job: of the same model, then of one whose items take twenty
times as long. An item's wait ends when the client has its result, and begins with the call that creates its job. Run it
with `scripts/bench tenants`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import tempfile
import time
from collections.abc import AsyncGenerator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from benchmarks.harness.machine import Machine
from benchmarks.harness.noop_model import MODEL, SCHEDULER, free_port, start

from zoofleet import AsyncClient, Classify
from zoofleet._local.redis_server import RedisServer

_SLOW_MODEL = "resnet50@random"
_SLOWER = 20
_FLOOD = 100
"""Items of the other tenant for each of the small one's job."""
_PAYLOAD = b"x" * 64


async def wait_times(client: AsyncClient, size: int, jobs: int) -> list[float]:
    """Run jobs one after the other, with pauses between them; returns the seconds that each item waited."""
    rng, waits = random.Random(1), []
    for _ in range(jobs):
        began = time.perf_counter()
        job = await client.create_job([_PAYLOAD] * size, [Classify(MODEL)], tenant="small")
        async for result in client.read_results(job.name):
            if result.error is not None:
                raise SystemExit(f"item {result.item_id} failed: {result.error}")
            waits.append(time.perf_counter() - began)
        # With shorter pauses it would ask for half of the device, and be held to its share like any large tenant.
        await asyncio.sleep(waits[-1] + rng.uniform(0, 1))
    return waits


@asynccontextmanager
async def flood(client: AsyncClient, model: str, size: int) -> AsyncGenerator[None]:
    """Have another tenant's items wait while the block runs."""
    job = await client.create_job([_PAYLOAD] * size, [Classify(model)], tenant="flood")
    await asyncio.sleep(3)  # until the worker holds as much of it as it may
    try:
        yield
        if (await client.get_job(job.name)).end_time is not None:
            raise SystemExit(f"the flood of {size} items ended before the small tenant's jobs")
    finally:
        await client.cancel_job(job.name)


def percentile(values: list[float], share: float) -> float:
    return sorted(values)[int(len(values) * share)]


async def run(arguments: argparse.Namespace) -> None:
    """Start everything, and print a row for each size of the small tenant's jobs."""
    seconds = arguments.milliseconds / 1000
    with tempfile.TemporaryDirectory(prefix="zf-tenants-") as name, ExitStack() as stack:
        folder, address = Path(name), f"127.0.0.1:{free_port()}"
        redis = stack.enter_context(RedisServer(folder / "redis"))
        settings = json.dumps({"address": address, "redis_url": redis.url})
        start(stack, ["-c", SCHEDULER, settings], folder / "scheduler.log")
        settings = json.dumps(
            {
                "schedulers": [address],
                "address": f"127.0.0.1:{free_port()}",
                "seconds": seconds,
                "seconds_by_model": {_SLOW_MODEL: _SLOWER * seconds},
            }
        )
        start(stack, ["-m", "benchmarks.harness.noop_model", "--worker", settings], folder / "worker.log")
        async with AsyncClient(address) as client:
            await client.wait_ready(300)
            for model in (MODEL, _SLOW_MODEL):  # loads it, and has the worker learn what an item costs
                job = await client.create_job([_PAYLOAD] * 20, [Classify(model)])
                assert len([result async for result in client.read_results(job.name)]) == 20
            for size in arguments.items:
                alone = await wait_times(client, size, arguments.jobs)
                cells = [f"{percentile(alone, share):.3f}" for share in (0.5, 0.99)]
                for model in (MODEL, _SLOW_MODEL):
                    async with flood(client, model, _FLOOD * max(size, 100)):
                        beside = await wait_times(client, size, arguments.jobs)
                    cells += [f"{percentile(beside, share):.3f}" for share in (0.5, 0.99)]
                    cells.append(f"{percentile(beside, 0.99) / percentile(alone, 0.99):.2f}")
                print(f"| {size} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--items", type=int, nargs="+", default=[1, 100, 200], help="items in a job of the small one's")
    parser.add_argument("--jobs", type=int, default=10, help="jobs of the small tenant's, each time")
    parser.add_argument("--milliseconds", type=float, default=5.0, help="what an item of the small tenant's takes")
    arguments = parser.parse_args()
    print(f"On: {Machine.here()}\nSeconds until an item's result, p50 and p99; × is p99 against p99 alone\n")
    names = (
        "items in a job",
        "alone",
        "p99",
        "beside a flood",
        "p99",
        "×",
        f"of items {_SLOWER} times as long",
        "p99",
        "×",
    )
    print(f"| {' | '.join(names)} |\n{'| ---: ' * len(names)}|", flush=True)
    asyncio.run(run(arguments))


if __name__ == "__main__":
    main()
