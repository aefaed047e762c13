"""Zoofleet itself: a job through client, scheduler and worker, and its results read as they are committed."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import aclosing

from zoofleet import AsyncClient, Classify

MODEL = "resnet18@random"
_clients: list[AsyncClient] = []


async def _client() -> AsyncClient:
    if not _clients:
        _clients.append(AsyncClient(os.environ["QUEUE_URL"]))
        await _clients[0].wait_ready(60)
    return _clients[0]


async def bulk(payloads: Sequence[str]) -> list[bool]:
    client = await _client()
    job = await client.create_job([payload.encode() for payload in payloads], [Classify(MODEL)])
    return [result.error is None async for result in client.read_results(job.name)]


async def single(payload: str) -> bool:
    client = await _client()
    job = await client.create_job([payload.encode()], [Classify(MODEL)])
    async with aclosing(client.read_results(job.name)) as results:
        return (await anext(results)).error is None
