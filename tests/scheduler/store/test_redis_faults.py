"""Jobs on a Redis that is emptied, full, misconfigured or fails commands."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal

import grpc.aio
import pytest
from tests.support.scheduler.cluster import Cluster, assert_right, numbered, second_scheduler
from tests.support.waiting import until

from zoofleet import errors
from zoofleet._wire.status import from_rpc_error
from zoofleet.scheduler.store import keys
from zoofleet.v1 import jobs_pb2


@pytest.mark.slow
async def test_a_redis_that_was_emptied_mixes_no_jobs(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.start_worker("a", "--parallel", "4")
    for turn in range(3):
        lost = await cluster.client.create(numbered(f"sleep 0.3 lost {turn}", 32))

        async def begun(text: str = f"lost {turn}") -> bool:
            return any(text in line for line in cluster.executions())

        await until(begun)
        os.kill(cluster.redis.pid, signal.SIGKILL)
        cluster.redis.stop()
        shutil.rmtree(cluster.redis._data_dir)
        cluster.redis.start()
        sent = numbered(f"fresh {turn}", 16)

        async def created(sent: list[bytes] = sent) -> str:
            try:
                return await cluster.client.create(sent)
            except grpc.aio.AioRpcError:
                return ""

        name = await until(created)
        assert_right(sent, await cluster.client.results(name))
        with pytest.raises(grpc.aio.AioRpcError, match="NOT_FOUND"):
            await cluster.client.get(lost)


@pytest.mark.slow
@pytest.mark.usefixtures("short_timeouts")
async def test_a_failing_command_now_and_then_switches_nothing_off(cluster: Cluster) -> None:
    scheduler = await cluster.start()
    process, other = await second_scheduler(cluster)
    worker = await cluster.start_worker("a", addresses=[other.address])
    sent = numbered("sleep 0.05", 40)
    name = await other.create(sent)

    async def begun() -> bool:
        return bool(cluster.executions())

    await until(begun)

    async def fail() -> None:
        while True:
            with pytest.raises(errors.InternalError):
                await scheduler._store.call("NO-SUCH-COMMAND")
            await asyncio.sleep(0.05)

    failing = asyncio.create_task(fail())
    process.kill()
    worker.kill()
    await cluster.start_worker("b")

    async def a_is_gone() -> bool:
        return "a" not in scheduler._fleet.view

    await until(a_is_gone)
    assert_right(sent, await cluster.client.results(name))
    failing.cancel()


@pytest.mark.slow
@pytest.mark.usefixtures("short_timeouts")
async def test_a_redis_that_is_full_says_so_and_nothing_is_lost(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.start_worker("a")
    sent = numbered("sleep 0.1", 60)
    name = await cluster.client.create(sent)
    await cluster.store.call("CONFIG", "SET", "maxmemory", "1mb")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await cluster.client.create(numbered("more", 1000))
    error = from_rpc_error(caught.value)
    assert isinstance(error, errors.ResourceExhaustedError) and error.retry_after
    await asyncio.sleep(2.0)
    await cluster.store.call("CONFIG", "SET", "maxmemory", "0")
    assert_right(sent, await cluster.client.results(name))


@pytest.mark.slow
@pytest.mark.usefixtures("short_timeouts")
async def test_a_script_that_fails_is_not_tried_for_ever(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.start_worker("a")
    name = await cluster.client.create([b"sleep 0.5"])

    async def begun() -> bool:
        return bool(cluster.executions())

    await until(begun)
    stream = f"{keys.job(name.removeprefix('jobs/'))}:results"
    await cluster.store.call("SET", stream, "not a stream")  # WRONGTYPE for whoever commits

    async def tried() -> bool:
        return len(cluster.executions()) >= 3

    await until(tried)
    await cluster.store.call("DEL", stream)
    await cluster.client.read(name)
    job = await cluster.client.get(name)
    assert job.state == jobs_pb2.Job.STATE_SUCCEEDED


async def test_a_redis_that_may_lose_jobs_is_warned_of(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    await cluster.store.call("CONFIG", "SET", "appendonly", "no")
    await cluster.store.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    await cluster.start()

    async def warned() -> bool:
        return "append-only" in caplog.text and "volatile-lru" in caplog.text

    await until(warned)
