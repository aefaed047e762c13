"""Measures what a claim and a commit cost Redis beside many workers, jobs, tenants and items.

Times are those that redis-server itself counts for its scripts (`INFO commandstats`), so that neither the client nor
other programs are in them. Each state of the queue has a Redis of its own, and they take turns step by step, so that a
machine that changes its speed changes it for all. Run it with `scripts/bench queue-scripts`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import uuid
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness.machine import Machine

from zoofleet import _catalog
from zoofleet._local.redis_server import RedisServer
from zoofleet._wire.kinds import resolve
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import Lease, NewJob, ReadyResult, StagedItem
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2, vision_pb2

MODEL = "resnet18@random"
_RESULT = b"r" * 100
_STAGED = 1000
_LIMITS = SchedulerConfig(max_job_items=2_000_000, max_tenant_jobs=20_000, lease=3600.0)


async def put(queue: Queue, count: int, tenant: str = "default") -> None:
    """Queue a job of so many small items."""
    task, _, _ = resolve(vision_pb2.Task(model=MODEL))
    job_id = uuid.uuid4().hex
    for first in range(0, count, _STAGED):
        items = [StagedItem(str(index), b"x" * 64) for index in range(first, min(first + _STAGED, count))]
        await queue.stage(job_id, first, 1, items, tenant)
    spec = jobs_pb2.Job(tasks=[task], tenant=tenant)
    spec.ttl.FromSeconds(3600)
    await queue.publish(NewJob(job_id, spec, "", "", count, count))


class Steps:
    """Claims and commits one after the other, and what Redis has spent on each, in microseconds."""

    def __init__(self, store: Store, queue: Queue, items: int) -> None:
        self._store = store
        self._queue = queue
        self._items = items
        self._builders = sorted(_catalog.builders())

    async def claim(self, worker: str) -> Lease:
        lease = await self._queue.claim(
            worker, self._items, builders=self._builders, instance=worker, window=1_000_000, loaded=[MODEL]
        )
        assert lease is not None
        return lease

    async def commit(self, lease: Lease) -> None:
        await self._queue.commit(lease, [ReadyResult(item.index, False, _RESULT) for item in lease.items])

    async def measure(self) -> tuple[float, float]:
        """Return what a claim and its commit cost."""
        claim, lease = await self._cost(lambda: self.claim("w0"))
        commit, _ = await self._cost(lambda: self.commit(lease))
        return claim, commit

    async def _cost(self, step: Callable[[], Awaitable[Any]]) -> tuple[float, Any]:
        await self._store.call("CONFIG", "RESETSTAT")
        answer = await step()
        stats = await self._store.call("INFO", "commandstats")
        return float(stats["cmdstat_evalsha"]["usec"]), answer


async def one(store: Store, queue: Queue) -> None:
    await put(queue, 50_000)


async def workers(store: Store, queue: Queue) -> None:
    await one(store, queue)
    steps = Steps(store, queue, 1)
    for number in range(1, 1000):
        await store.run("register", f"w{number}", f"w{number}", b"", b"", 3_600_000)
        await steps.claim(f"w{number}")


async def jobs(store: Store, queue: Queue) -> None:
    await one(store, queue)
    for _ in range(9_999):
        await put(queue, 1)


async def tenants(store: Store, queue: Queue) -> None:
    for number in range(100):
        await put(queue, 2_000, f"tenant-{number}")


async def millionth(store: Store, queue: Queue) -> None:
    await put(queue, 1_000_000)
    steps = Steps(store, queue, 1000)
    for _ in range(950):
        await steps.commit(await steps.claim("w0"))


STATES = {
    "one worker, job and tenant": one,
    "1,000 workers, each with a chunk": workers,
    "10,000 jobs": jobs,
    "100 tenants": tenants,
    "950,000 finished items of the same job": millionth,
}
"""What fills an empty Redis that has one worker."""


async def run(arguments: argparse.Namespace) -> list[dict[str, Any]]:
    async with AsyncExitStack() as stack:
        steps: dict[tuple[str, int], Steps] = {}
        for what, fill in STATES.items():
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="zf-scripts-"))
            store = Store(stack.enter_context(RedisServer(Path(folder))).url, 60.0)
            stack.push_async_callback(store.close)
            await store.call("CONFIG", "SET", "appendfsync", "everysec")
            await store.run("register", "w0", "w0", b"", b"", 3_600_000)
            queue = Queue(store, _LIMITS)
            await fill(store, queue)
            steps |= {(what, items): Steps(store, queue, items) for items in arguments.items}
        turns = [{key: await each.measure() for key, each in steps.items()} for _ in range(arguments.steps)]
    rows = []
    for what, items in steps:
        claims, commits = zip(*(turn[what, items] for turn in turns), strict=True)
        rows.append({"beside": what, "items": items, "claim_us": median(claims), "commit_us": median(commits)})
    return rows


def table(rows: Sequence[dict[str, Any]]) -> str:
    first = {row["items"]: row for row in reversed(rows)}
    lines = ["| beside | items | claim µs | × | commit µs | × |", "| --- " * 6 + "|"]
    for row in rows:
        base = first[row["items"]]
        cells = [f"{row[key]:.0f} | {row[key] / base[key]:.2f}" for key in ("claim_us", "commit_us")]
        lines.append(f"| {row['beside']} | {row['items']} | {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=int, nargs="+", default=[1, 16, 256], help="items of a chunk")
    parser.add_argument("--steps", type=int, default=150, help="claims and commits of each kind; the median counts")
    parser.add_argument("--json", type=Path, help="also write the figures here")
    arguments = parser.parse_args()
    print(f"On: {Machine.here()}\n", flush=True)
    rows = asyncio.run(run(arguments))
    print(table(rows))
    if arguments.json:
        arguments.json.write_text(json.dumps(rows, indent=1))


if __name__ == "__main__":
    main()
