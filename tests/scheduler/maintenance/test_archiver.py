"""The archiver beside a Redis that is full or loses writes."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.support.scheduler.background import SEGMENT, put_segment, running
from tests.support.scheduler.queue_steps import claim, outcomes, put, register
from tests.support.scheduler.timed_store import TimedStore
from tests.support.waiting import until

from zoofleet._local.redis_server import RedisServer
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.maintenance.archiver import Archive
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store


async def test_items_in_the_blob_store_outlast_a_redis_that_goes_back(
    redis_server: RedisServer, config: SchedulerConfig, tmp_path: Path
) -> None:
    store = TimedStore(redis_server.url)
    await store.reset()
    await register(store)
    blobs = Blobs(store, config)
    queue = Queue(store, config, blobs)
    await put(queue, 1, data=b"x" * 200)
    before = await store.save()

    async def deleted() -> bool:
        return not [path for path in (tmp_path / "blobs").glob("*/items/*/*") if path.is_file()]

    async with running(Archive(queue, blobs, store, config).clean()):
        lease = await claim(queue)
        await queue.commit(lease, outcomes(lease))
        await asyncio.sleep(0.3)  # several sweeps
        await store.restore(before)  # a replica takes over that lacks the last writes
        lease = await claim(queue)
        assert await queue.read_item(lease.items[0]) == b"x" * 200
        await queue.commit(lease, outcomes(lease))
        await store.advance(round(config.lease * 1000))
        await until(deleted)
    await store.close()


async def test_a_full_redis_gets_room_by_the_blob_store(store: Store, config: SchedulerConfig) -> None:
    blobs = Blobs(store, config)
    queue = Queue(store, config, blobs)
    job_id = await put_segment(queue, blobs)
    await store.call("CONFIG", "SET", "maxmemory", 1)
    try:
        async with running(Archive(queue, blobs, store, config).run()):

            async def archived() -> bool:
                return not await store.call("XLEN", f"{keys.job(job_id)}:results")

            await until(archived)
    finally:
        await store.call("CONFIG", "SET", "maxmemory", 0)
    assert len((await queue.read_results(job_id, 0))[1]) == SEGMENT
