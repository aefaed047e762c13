"""Client calls that are retried while Redis fails over."""

from __future__ import annotations

import asyncio
import uuid
from typing import Any

import grpc
from tests.support.scheduler.cluster import Cluster
from tests.support.waiting import until

from zoofleet.v1 import jobs_pb2

AGAIN = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.ABORTED}
"""What a client answers by sending the same again."""


def may_try_again(error: grpc.aio.AioRpcError) -> bool:
    # grpc.aio says the latter where the server ended the call while the client was still sending.
    return error.code() in AGAIN or "Internal error from Core" in str(error.details())


async def create(cluster: Cluster, items: list[bytes], request_id: str = "") -> str:
    """Create a job as a client does that sends it again until it is acknowledged."""
    request_id = request_id or str(uuid.uuid4())
    while True:
        try:
            return await cluster.client.create(items, request_id=request_id)
        except grpc.aio.AioRpcError as error:
            if not may_try_again(error):
                raise
            await asyncio.sleep(0.1)


async def finished(cluster: Cluster, name: str) -> list[str]:
    """The ids of a job's results once it has ended, however often Redis was away meanwhile."""

    async def ended() -> Any:
        try:
            job = await cluster.client.get(name)
            return job.state == jobs_pb2.Job.STATE_SUCCEEDED and [
                result.item_id for result, _ in await cluster.client.read(name)
            ]
        except grpc.aio.AioRpcError as error:
            if not may_try_again(error):
                raise
            return None

    ids: list[str] = await until(ended)
    return ids
