"""What does not fit together after a loss of data: found and repaired, on a real Redis."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path
from typing import Any

import pytest
from tests.support.scheduler.background import output_in, put_segment, running
from tests.support.scheduler.invariants import read_dump
from tests.support.scheduler.queue_steps import MODEL, OTHER_MODEL, claim, left_over, outcomes, put, read, try_claim
from tests.support.waiting import until

from zoofleet.errors import JobNotFoundError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.jobs.controls import Controls, JobUpdate
from zoofleet.scheduler.maintenance.archiver import Archive
from zoofleet.scheduler.maintenance.reconciler import repair
from zoofleet.scheduler.outputs.writer import OutputWriter
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import StagedItem
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2


async def lose(store: Store, *commands: tuple[Any, ...]) -> tuple[int, int]:
    """Take data away as no script does, and have them looked through as after a restart."""
    await store.call_many([(name, f"{keys.ROOT}:{key}", *fields) for name, key, *fields in commands])
    await store.call("DEL", f"{keys.ROOT}:mending")
    return await repair(store)


async def finish(queue: Queue, job_id: str) -> list[str]:
    """Run all that can be claimed, and return the ids of the job's results."""
    while lease := await try_claim(queue):
        await queue.commit(lease, outcomes(lease))
    return sorted(result.item_id for result in await read(queue, await queue.get(job_id)))


async def test_a_sound_store_is_left_as_it_is(store: Store, queue: Queue) -> None:
    running, waiting = await put(queue, 6, MODEL, OTHER_MODEL), await put(queue, 3, tenant="b", request_id="r")
    lease = await claim(queue, 2)
    await queue.commit(lease, outcomes(lease, 1))
    done = await put(queue, 1, tenant="c", failed=[0])
    paused = await put(queue, 5, tenant="d")
    await Controls(store).pause(paused)
    before = (await read_dump(store.call)).content
    assert await repair(store) == (0, 0)
    after = (await read_dump(store.call)).content
    assert {name: value for name, value in after.items() if name != "mending"} == before
    assert (await queue.get(done)).finished
    await queue.commit(lease, outcomes(lease))
    assert len(await finish(queue, running)) == 12
    assert len(await finish(queue, waiting)) == 3
    assert await finish(queue, paused) == []
    await Controls(store).resume(paused)
    assert len(await finish(queue, paused)) == 5


async def test_a_job_without_its_lane_runs_all_the_same(store: Store, queue: Queue) -> None:
    job_id = await put(queue, 6)
    lease = await claim(queue, 2)
    await queue.commit(lease, outcomes(lease))
    lanes = ("DEL", f"lane:default:{MODEL}"), ("DEL", "heads:default"), ("DEL", "models"), ("DEL", f"waiting:{MODEL}")
    assert (await lose(store, *lanes))[0] == 1
    assert await finish(queue, job_id) == [f"item-{index}" for index in range(6)]
    assert (await queue.get(job_id)).state == jobs_pb2.Job.STATE_SUCCEEDED


async def test_a_job_whose_lease_is_lost_runs_all_the_same(store: Store, queue: Queue) -> None:
    job_id = await put(queue, 4)
    lease = await claim(queue)
    assert (await lose(store, ("DEL", f"lease:{lease.token}"), ("DEL", "leases")))[0] == 1
    assert await try_claim(queue, window=4) is not None  # what the worker held counts no more
    assert len(await finish(queue, job_id)) < 4
    await asyncio.sleep(0.3)
    await queue.reap()
    assert await finish(queue, job_id) == [f"item-{index}" for index in range(4)]


async def test_a_lease_without_its_index_is_taken_back(store: Store, queue: Queue) -> None:
    job_id = await put(queue, 4)
    await claim(queue)
    await lose(store, ("DEL", "leases"))
    assert (await queue.reap()).leases == 1
    assert len(await finish(queue, job_id)) == 4


@pytest.mark.slow
async def test_a_job_keeps_its_deadline_and_its_postponed_items(store: Store, queue: Queue) -> None:
    job_id = await put(queue, 4, max_item_retries=1)
    lease = await claim(queue)
    first, second, *others = outcomes(lease)
    again = [dataclasses.replace(result, failed=True, retry_after=0.3) for result in (first, second)]
    assert await queue.retry(lease, again) == []
    await queue.commit(lease, others)
    await Controls(store).update(job_id, JobUpdate(deadline=2**42))
    assert await lose(store, ("DEL", "deadlines"), ("DEL", "postponed")) == (0, 0)
    assert await store.call("ZSCORE", f"{keys.ROOT}:deadlines", job_id) == 2**42
    assert len(await finish(queue, job_id)) == 2

    async def all_ran() -> bool:
        await queue.reap()
        return len(await finish(queue, job_id)) == 4

    await until(all_ran)


async def test_indices_that_lost_their_lanes_block_nobody(store: Store, queue: Queue) -> None:
    lost = await put(queue, 2)
    await lose(store, ("DEL", f"lane:default:{MODEL}"), ("DEL", f"job:{lost}"), ("DEL", f"job:{lost}:entries"))
    other = await put(queue, 2, tenant="b")
    assert len(await finish(queue, other)) == 2


async def test_what_a_lost_job_leaves_goes_with_it(store: Store, queue: Queue) -> None:
    lost = await put(queue, 2, request_id="r", digest="d")
    requeued, dropped = await lose(store, ("DEL", f"job:{lost}"))
    assert requeued == 0
    assert dropped >= 4
    with pytest.raises(JobNotFoundError):
        await queue.get(lost)
    assert await queue.list_jobs("default", None, 10) == ([], None)
    again = await put(queue, 2, request_id="r", digest="d")  # a new job, and not the name of the lost one
    assert again != lost
    assert len(await finish(queue, again)) == 2
    assert not {name for name in await left_over(store) if lost in name}


async def test_an_upload_under_way_is_no_leftover(store: Store, queue: Queue) -> None:
    await queue.stage("a" * 32, 0, 1, [StagedItem("x", b"data")])
    assert await lose(store) == (0, 0)
    await queue.stage("a" * 32, 1, 1, [StagedItem("y", b"data")])


async def test_it_is_done_once_for_each_process_and_by_pages(store: Store, queue: Queue) -> None:
    for _ in range(12):
        await put(queue, 1, tenant="many")
    pages = 0
    while (await store.run("repair", 10))[0]:
        pages += 1
    assert pages >= 4
    assert await store.run("repair", 10) == [0, 0, 0]
    await store.call("DEL", f"{keys.ROOT}:lane:many:{MODEL}")
    assert await repair(store) == (0, 0)  # the same process has lost nothing
    await store.call("HSET", f"{keys.ROOT}:mending", "process", "another")
    assert (await repair(store))[0] == 12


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

        await until(ended)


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

        await until(archived)
        await until(lambda: store.call("EXISTS", keys.BLOB_SWEEP))
        await asyncio.sleep(2 * config.lease)
    lease = await claim(queue)
    assert await queue.read_item(lease.items[0]) == b"x" * 200
