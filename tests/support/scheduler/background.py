"""The scheduler's background services, run one by one on a queue."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.support.scheduler.queue_steps import put

from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.v1 import jobs_pb2

SEGMENT = 2000
"""Results that go to the blob store together."""


@asynccontextmanager
async def running(*parts: Awaitable[None]) -> AsyncIterator[None]:
    tasks = [asyncio.ensure_future(part) for part in parts]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def output_in(folder: Path) -> jobs_pb2.Output:
    return jobs_pb2.Output(uri=f"{folder.as_uri()}/out", format=jobs_pb2.Output.FORMAT_JSONL)


async def put_segment(queue: Queue, blobs: Blobs, **fields: Any) -> str:
    """Publish a job that has a full segment of results, which are errors, and one item to run."""
    await blobs.join()
    return await put(queue, SEGMENT + 1, failed=range(1, SEGMENT + 1), **fields)
