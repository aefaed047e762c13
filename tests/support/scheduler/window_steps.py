"""A manifest's window driven step by step."""

from __future__ import annotations

import uuid
from collections.abc import Sequence

from tests.support.scheduler.queue_steps import MODEL, claim, outcomes, spec_of

from zoofleet._wire.kinds import resolve
from zoofleet._wire.status import to_status
from zoofleet.errors import InvalidMediaError
from zoofleet.scheduler.manifests.window import Extension, Window
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import Lease, NewJob, StagedItem
from zoofleet.v1 import vision_pb2

WINDOW = 8
BAD = to_status(InvalidMediaError("line 3")).SerializeToString()


def items(first: int, last: int, bad: Sequence[int] = ()) -> list[StagedItem]:
    return [
        StagedItem(f"item-{i}", b"", BAD) if i in bad else StagedItem(f"item-{i}", b"data") for i in range(first, last)
    ]


async def begin(queue: Queue, *models: str, tenant: str = "default", request_id: str = "", ttl: float = 60) -> str:
    """Publish a job from a manifest; returns its id."""
    tasks = [resolve(vision_pb2.Task(model=model))[0] for model in models or (MODEL,)]
    spec = spec_of(*tasks, tenant=tenant, ttl=ttl, manifest_uri="file:///list.txt")
    return (await queue.publish(NewJob(uuid.uuid4().hex, spec, request_id, "digest", None, 0))).job_id


async def extend(
    queue: Queue, window: Window, job_id: str, given: Sequence[StagedItem], *, first: int, last: bool = False
) -> Extension:
    return await window.extend(await queue.get(job_id), first, given, window=WINDOW, complete=last)


async def run(queue: Queue, count: int, items: int = 4) -> list[Lease]:
    leases = [await claim(queue, items) for _ in range(count)]
    for lease in leases:
        await queue.commit(lease, outcomes(lease))
    return leases
