"""The output writer at the end of a job, and beside a full Redis or a damaged blob store."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.scheduler.background import output_in, put_segment, running
from tests.support.scheduler.queue_steps import claim, outcomes, put
from tests.support.waiting import until

from zoofleet.errors import UnavailableError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.maintenance.archiver import Archive
from zoofleet.scheduler.outputs.writer import OutputWriter
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.output_state import Progress
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store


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

            await until(ended)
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
        await until(archived)
    (segments,) = (tmp_path / "blobs").glob("*/results")
    shutil.rmtree(segments)
    lease = await claim(queue)
    await queue.commit(lease, outcomes(lease))
    async with running(OutputWriter(queue, store, config).run()):

        async def ended() -> bool:
            job = await queue.get(job_id)
            return job.output is not None and bool(job.output.end)

        await until(ended)
    job = await queue.get(job_id)
    assert job.output is not None and job.output.error is not None
    assert "lost results" in job.output.error.message and job.expire
    await queue.delete(job_id)


async def test_the_end_of_a_job_wakes_the_writer(clock: Store, config: SchedulerConfig, tmp_path: Path) -> None:
    """Redis's time stands still, and the writer never polls again."""
    queue = Queue(clock, config)
    job_id = await put(queue, 1, output=output_in(tmp_path))
    subscribed = asyncio.Event()

    async def due() -> float:
        return float(await clock.call("ZSCORE", f"{keys.ROOT}:outputs", job_id))

    async def postponed() -> bool:
        return await due() > first

    first = await due()
    with clock.listening("output", lambda _: subscribed.set()):
        async with running(clock.listen()):
            await subscribed.wait()
            async with running(OutputWriter(queue, clock, replace(config, sweep_interval=3600)).run()):
                await until(postponed)
                await queue.cancel(job_id)
                await until((tmp_path / "out" / "manifest.json").is_file)


@pytest.mark.parametrize("has_failed", [False, True])
async def test_the_end_of_a_job_keeps_a_writers_lock_or_backoff(
    clock: Store, config: SchedulerConfig, tmp_path: Path, has_failed: bool
) -> None:
    queue, progress = Queue(clock, config), Progress(clock, 6, 60)
    job_id = await put(queue, 2, failed=[1], output=output_in(tmp_path))
    held = await progress.claim()
    assert held is not None
    if has_failed:
        await progress.fail(held, UnavailableError("the disk is full"))
    await queue.cancel(job_id)
    assert await progress.claim() is None
