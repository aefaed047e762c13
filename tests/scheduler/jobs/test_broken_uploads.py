"""Uploads that break off or expire leave nothing behind."""

from __future__ import annotations

import asyncio
import uuid
from dataclasses import replace

import pytest
from tests.support.scheduler.cluster import Client, Cluster, job_of, messages, numbered
from tests.support.scheduler.queue_steps import MODEL, claim, spec_of
from tests.support.waiting import until
from tests.system.chaos.proxy import FaultProxy

from zoofleet._wire.kinds import resolve
from zoofleet.errors import AbortedError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.jobs.resumable_uploads import BrokenUploads, Progress
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import NewJob, StagedItem
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import vision_pb2


@pytest.mark.slow
@pytest.mark.parametrize("how", ["cancelled", "closed", "cut"])
async def test_an_upload_that_breaks_off_makes_no_job(cluster: Cluster, how: str) -> None:
    await cluster.start()
    sent = list(messages(job_of(), numbered("x", 20)))
    for turn in range(10):
        proxy = FaultProxy(lambda: asyncio.open_connection(*cluster.address.split(":")))
        await proxy.start()
        client = Client(proxy.address)
        call = client.jobs.CreateJob()
        for message in sent[:13]:
            await call.write(message)
        await asyncio.sleep(0.01 * turn)
        if how == "cancelled":
            call.cancel()
        elif how == "closed":
            await client.close()
        else:
            proxy.cut()
        await asyncio.sleep(0.02)
        await client.close()
        await proxy.close()

    async def cleared_away() -> bool:
        return not await cluster.store.call("EXISTS", f"{keys.ROOT}:uploads")

    await until(cleared_away)
    assert await cluster.queue.list_jobs("", None, 100) == ([], None)


async def test_a_call_that_lives_on_leaves_the_items_of_its_upload_to_the_one_that_went_on(
    store: Store, config: SchedulerConfig
) -> None:
    queue = Queue(store, config)
    old, new, request = uuid.uuid4().hex, uuid.uuid4().hex, str(uuid.uuid4())
    large = [StagedItem(f"item-{index}", bytes([index + 1]) * 200) for index in range(4)]
    progress = Progress(request, "spec", "items", 2, 2, old)
    await queue.stage(old, 0, 1, large[:2], progress=str(progress))
    await BrokenUploads(store, config).take_over(progress, new)
    with pytest.raises(AbortedError):  # what the old call still had in its hands
        await queue.stage(old, 2, 1, large[2:], progress=str(progress))
    await BrokenUploads(store, config).leave(old)

    await queue.stage(new, 2, 1, large[2:])
    spec = spec_of(resolve(vision_pb2.Task(model=MODEL))[0])
    await queue.publish(NewJob(new, spec, request, "digest", 4, 4))
    assert not await store.call("EXISTS", keys.BLOB_TRASH)
    lease = await claim(queue)
    assert [await queue.read_item(item) for item in lease.items] == [item.data for item in large]


async def test_an_upload_that_expired_while_no_scheduler_ran_leaves_nothing(
    store: Store, config: SchedulerConfig
) -> None:
    queue = Queue(store, replace(config, upload_timeout=0.01))
    job_id = uuid.uuid4().hex
    await queue.stage(job_id, 0, 1, [StagedItem("a", b"x" * 200)])
    for name in await store.call("KEYS", "*"):  # as an hour later
        if await store.call("PTTL", name) > 0 and b":worker:" not in name:
            await store.call("DEL", name)
    await asyncio.sleep(0.02)
    await queue.reap()
    assert not await store.call("EXISTS", keys.BLOBS_HELD, keys.BLOB_BYTES)
