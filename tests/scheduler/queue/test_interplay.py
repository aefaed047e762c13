"""Parts of the queue together, each of which keeps its promises alone: on a real Redis and real files."""

from __future__ import annotations

import asyncio
import shutil
import uuid
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.scheduler.conftest import MODEL, until
from tests.scheduler.maintenance.test_reconciler import finish, lose
from tests.scheduler.manifests.test_window import begin, extend, items, run
from tests.support.scheduler.queue_steps import (
    LIMITS,
    claim,
    left_over,
    outcomes,
    put,
    register,
    spec_of,
    stored_bytes,
    try_claim,
)
from tests.support.scheduler.timed_store import TimedStore

from zoofleet._local.redis_server import RedisServer
from zoofleet._wire.kinds import resolve
from zoofleet.errors import AbortedError, JobNotFoundError, ResourceExhaustedError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.fleet.registry import Fleet
from zoofleet.scheduler.jobs.controls import Controls
from zoofleet.scheduler.jobs.resumable_uploads import BrokenUploads, Progress
from zoofleet.scheduler.maintenance.archiver import Archive
from zoofleet.scheduler.manifests import expander
from zoofleet.scheduler.manifests.reader import ManifestReader
from zoofleet.scheduler.manifests.window import Window
from zoofleet.scheduler.outputs.writer import OutputWriter
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import NewJob, StagedItem
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2, vision_pb2

SEGMENT = 2000
"""Results that go to the blob store together."""


@pytest.fixture
def config(tmp_path: Path) -> SchedulerConfig:
    return replace(
        LIMITS,
        blob_uri=str(tmp_path / "blobs"),
        blob_item_bytes=100,
        output_prefixes=(tmp_path.as_uri(),),
        max_job_items=5000,
        max_tenant_bytes=10**7,
        sweep_interval=0.02,
    )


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
        await until(deleted, 5)
    await store.close()


async def test_counts_that_an_earlier_version_has_left_keep_nobody_out(store: Store) -> None:
    """Its scripts end jobs and take leases back without counting their items down."""
    queue = Queue(store, replace(LIMITS, max_tenant_items=10, max_tenant_running=4))
    await put(queue, 5)
    await claim(queue, 1)
    await store.call("HINCRBY", keys.QUEUED, "default", 5)
    await store.call("HINCRBY", f"{keys.ROOT}:running", "default", 3)
    await queue.check_tenant("default")
    await store.call("HINCRBY", keys.QUEUED, "default", 4)
    await put(queue, 5)
    with pytest.raises(ResourceExhaustedError, match="10 items in its unfinished jobs"):
        await queue.check_tenant("default")
    assert await try_claim(queue) is None
    await queue.reap()
    assert len((await claim(queue)).items) == 3


async def test_a_full_redis_gets_room_by_the_blob_store(store: Store, config: SchedulerConfig) -> None:
    blobs = Blobs(store, config)
    queue = Queue(store, config, blobs)
    job_id = await put_segment(queue, blobs)
    await store.call("CONFIG", "SET", "maxmemory", 1)
    try:
        async with running(Archive(queue, blobs, store, config).run()):

            async def archived() -> bool:
                return not await store.call("XLEN", f"{keys.job(job_id)}:results")

            await until(archived, 5)
    finally:
        await store.call("CONFIG", "SET", "maxmemory", 0)
    assert len((await queue.read_results(job_id, 0))[1]) == SEGMENT


async def test_a_manifest_is_not_read_anew_for_each_attempt_at_a_full_redis(
    store: Store, config: SchedulerConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    readers = []

    class Reader(ManifestReader):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            readers.append(self)

    monkeypatch.setattr(expander, "ManifestReader", Reader)
    config = replace(config, manifest_window=4, uri_prefixes=(tmp_path.as_uri(),))
    (tmp_path / "list.txt").write_text("".join(f"{tmp_path.as_uri()}/{index}.png\n" for index in range(20)))
    queue = Queue(store, config)
    spec = spec_of(resolve(vision_pb2.Task(model=MODEL))[0], manifest_uri=f"{tmp_path.as_uri()}/list.txt")
    job_id = (await queue.publish(NewJob(uuid.uuid4().hex, spec, "", "", None, 0))).job_id

    async def has_items(count: int) -> bool:
        return (await queue.get(job_id)).items == count

    async with running(expander.Expander(queue, Fleet(store, config), store, config).run(), store.listen()):
        await until(lambda: has_items(4), 5)
        lease = await claim(queue)
        await queue.commit(lease, outcomes(lease))
        await store.call("CONFIG", "SET", "maxmemory", 1)
        try:
            await asyncio.sleep(0.5)  # several attempts
        finally:
            await store.call("CONFIG", "SET", "maxmemory", 0)
        await until(lambda: has_items(8), 5)
    assert len(readers) == 1


async def test_a_full_redis_keeps_no_output_from_being_written(
    store: Store, config: SchedulerConfig, tmp_path: Path
) -> None:
    """Else jobs that wait for their outputs would keep it full for ever."""
    queue = Queue(store, config)
    job_id = await put(queue, 3, failed=range(3), output=output_in(tmp_path))
    await store.call("CONFIG", "SET", "maxmemory", 1)
    try:
        async with running(OutputWriter(queue, store, config).run()):

            async def ended() -> bool:
                job = await queue.get(job_id)
                return job.output is not None and bool(job.output.end)

            await until(ended, 5)
    finally:
        await store.call("CONFIG", "SET", "maxmemory", 0)
    assert (tmp_path / "out" / "manifest.json").is_file()
    assert (await queue.get(job_id)).expire


async def test_an_output_whose_results_the_blob_store_has_lost_says_so_and_ends(
    store: Store, config: SchedulerConfig, tmp_path: Path
) -> None:
    config = replace(config, output_timeout=0.5)
    blobs = Blobs(store, config)
    queue = Queue(store, config, blobs)
    job_id = await put_segment(queue, blobs, output=output_in(tmp_path))

    async def archived() -> bool:
        return not await store.call("XLEN", f"{keys.job(job_id)}:results")

    async with running(Archive(queue, blobs, store, config).run()):
        await until(archived, 5)
    (segments,) = (tmp_path / "blobs").glob("*/results")
    shutil.rmtree(segments)
    lease = await claim(queue)
    await queue.commit(lease, outcomes(lease))
    async with running(OutputWriter(queue, store, config).run()):

        async def ended() -> bool:
            job = await queue.get(job_id)
            return job.output is not None and bool(job.output.end)

        await until(ended, 10)
    job = await queue.get(job_id)
    assert job.output is not None and job.output.error is not None
    assert "lost results" in job.output.error.message and job.expire
    await queue.delete(job_id)


async def test_an_output_that_lost_its_place_in_the_index_is_written(
    store: Store, config: SchedulerConfig, tmp_path: Path
) -> None:
    queue = Queue(store, config)
    job_id = await put(queue, 3, failed=range(3), output=output_in(tmp_path))
    await lose(store, ("DEL", "outputs"), ("DEL", "outputs:folders"))
    assert await store.call("HGETALL", f"{keys.ROOT}:outputs:folders")
    async with running(OutputWriter(queue, store, config).run()):

        async def ended() -> bool:
            return bool((await queue.get(job_id)).expire)

        await until(ended, 5)


async def test_a_lost_run_shows_beside_a_chunk_that_is_nearly_done(store: Store, queue: Queue) -> None:
    job_id = await put(queue, 6)
    lease = await claim(queue)
    await queue.commit(lease, outcomes(lease, 3))
    assert await lose(store, ("DEL", f"lane:default:{MODEL}")) == (1, 1)
    await queue.commit(lease, outcomes(lease))
    assert len(await finish(queue, job_id)) == 6


async def test_the_indices_of_the_blob_store_are_mended(store: Store, config: SchedulerConfig, tmp_path: Path) -> None:
    blobs = Blobs(store, config)
    queue = Queue(store, config, blobs)
    job_id = await put_segment(queue, blobs, data=b"x" * 200)
    await lose(store, ("DEL", "blobs:due"), ("DEL", "blobs:held"))
    archive = Archive(queue, blobs, store, config)
    async with running(archive.run(), archive.clean()):

        async def archived() -> bool:
            return not await store.call("XLEN", f"{keys.job(job_id)}:results")

        await until(archived, 5)
        await until(lambda: store.call("EXISTS", keys.BLOB_SWEEP), 5)
        await asyncio.sleep(2 * config.lease)
    lease = await claim(queue)
    assert await queue.read_item(lease.items[0]) == b"x" * 200


async def test_finished_jobs_make_room_for_the_items_of_a_manifest(store: Store) -> None:
    config = replace(LIMITS, evict_finished="own")
    queue = Queue(store, config)
    old = await put(queue, 2)
    lease = await claim(queue)
    await queue.commit(lease, outcomes(lease, text="x" * 4750))  # less than the limit, and more than a window may fill
    job_id = await begin(queue)
    state = await extend(queue, Window(store, config), job_id, items(0, 4), first=0)
    assert state.full is None
    with pytest.raises(JobNotFoundError):
        await queue.get(old)
    state = await extend(queue, Window(store, config), job_id, items(state.items, 4), first=state.items, last=True)
    await run(queue, 1)
    assert (await queue.get(job_id)).finished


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
        await until(held, 5)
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


async def test_two_manifests_do_not_wait_for_each_others_room_for_ever(store: Store) -> None:
    queue, window = Queue(store, LIMITS), Window(store, LIMITS)
    jobs = [await begin(queue), await begin(queue)]
    large = [StagedItem("item-2", b"x" * 500)]
    for job_id in jobs:
        await extend(queue, window, job_id, items(0, 2), first=0)
        lease = await claim(queue, 2)
        await queue.commit(lease, outcomes(lease, text="x" * 2300))
    other = await put(queue, 1)
    assert not (await extend(queue, window, jobs[0], large, first=2)).alone, "another job may end"
    await Controls(store).pause(other)
    assert not (await extend(queue, window, jobs[0], large, first=2)).alone, "it may go on"
    await queue.cancel(other)
    await queue.delete(other)
    state = await extend(queue, window, jobs[0], large, first=2)
    assert state.full is not None and state.alone
    await queue.fail(jobs[0], state.full)
    assert not (await extend(queue, window, jobs[1], large, first=2)).alone, "the other one will expire"
