"""Finished jobs expire, or are evicted to make room."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from tests.support.scheduler.background import put_segment, running
from tests.support.scheduler.cluster import Cluster
from tests.support.scheduler.queue_steps import LIMITS, claim, left_over, outcomes, put, stored_bytes
from tests.support.waiting import until

from zoofleet.errors import JobNotFoundError, ResourceExhaustedError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.maintenance.archiver import Archive
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store


@pytest.mark.slow
async def test_jobs_that_have_expired_are_forgotten_in_one_sweep(cluster: Cluster) -> None:
    for number in range(450):
        await cluster.store.call("ZADD", f"{keys.ROOT}:endings", 1, f"{number:032x}:default:0:")
        await cluster.store.call("ZADD", keys.JOBS, number, f"{number:032x}")
    await cluster.start(sweep_interval=60.0)

    async def forgotten() -> bool:
        return not await cluster.store.call("EXISTS", keys.JOBS)

    await until(forgotten)


async def test_jobs_that_expired_while_no_scheduler_ran_give_their_bytes_back(store: Store) -> None:
    config = replace(LIMITS, evict_finished="all", max_stored_bytes=9000)
    queue = Queue(store, config)
    for _ in range(2):
        await put(queue, 1, ttl=0.01)
        lease = await claim(queue)
        await queue.commit(lease, outcomes(lease, text="x" * 4000))
    names = [name for name in await store.call("KEYS", "*") if b":worker:" not in name]
    await store.call("DEL", *[name for name in names if await store.call("PTTL", name) > 0])  # as an hour later
    await asyncio.sleep(0.02)
    job_id = await put(queue, 1, data=b"x" * 4000)
    await queue.cancel(job_id)
    await queue.delete(job_id)
    assert await stored_bytes(store) == 0
    assert await left_over(store) == {"bytes", "sequence", "token"}


async def test_finished_jobs_make_room_in_the_blob_store(store: Store, config: SchedulerConfig) -> None:
    blobs = Blobs(store, config)
    queue = Queue(store, config, blobs)
    small = await put(queue, 1, failed=[0])
    large = await put_segment(queue, blobs)
    lease = await claim(queue)
    await queue.commit(lease, outcomes(lease))

    async def held() -> int:
        return int(await store.call("HGET", keys.BLOB_BYTES, "default") or 0)

    async with running(Archive(queue, blobs, store, config).run()):
        await until(held)
    full = replace(config, max_tenant_blob_bytes=await held() + 100)
    with pytest.raises(ResourceExhaustedError, match="blob store"):
        await put(Queue(store, full), 1, data=b"x" * 200)
    await put(Queue(store, replace(full, evict_finished="own")), 1, data=b"x" * 200)
    assert (await queue.get(small)).finished, "it has nothing there"
    with pytest.raises(JobNotFoundError):
        await queue.get(large)


async def test_no_finished_job_goes_for_an_item_that_never_fits(store: Store) -> None:
    queue = Queue(store, replace(LIMITS, evict_finished="own"))
    job_id = await put(queue, 1, failed=[0])
    with pytest.raises(ResourceExhaustedError):
        await put(queue, 1, data=b"x" * (LIMITS.max_tenant_bytes + 1))
    assert (await queue.get(job_id)).finished
