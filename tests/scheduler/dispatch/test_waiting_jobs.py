"""Jobs that no worker can run: they wait and say why, or fail."""

from __future__ import annotations

import asyncio

import pytest
from tests.support.scheduler.cluster import Cluster, assert_right, numbered, second_scheduler
from tests.support.scheduler.queue_steps import MODEL, OTHER_MODEL
from tests.support.waiting import until

from zoofleet import errors
from zoofleet._wire.status import from_status
from zoofleet.v1 import jobs_pb2


@pytest.mark.slow
async def test_weights_that_cannot_be_fetched_are_waited_for(cluster: Cluster) -> None:
    await cluster.start(load_timeout=4.0)
    refusing = await cluster.start_worker("b", "--refuse", "WeightsUnavailableError")
    sent = numbered("x", 300)
    name = await cluster.client.create(sent)

    async def waits() -> jobs_pb2.Job | None:
        job = await cluster.client.get(name)
        return job if job.HasField("wait_reason") else None

    job = await until(waits)
    assert isinstance(from_status(job.wait_reason), errors.WeightsUnavailableError)
    await asyncio.sleep(2.0)
    assert (await cluster.client.get(name)).error_count == 0
    refusing.kill()
    await cluster.start_worker("c")
    assert_right(sent, await cluster.client.results(name))
    assert not (await cluster.client.get(name)).HasField("wait_reason")


@pytest.mark.slow
async def test_a_job_whose_weights_never_come_fails_with_their_error(cluster: Cluster) -> None:
    await cluster.start(load_timeout=1.5)
    _, other = await second_scheduler(cluster, load_timeout=1.5)
    addresses = [cluster.address, other.address]
    await cluster.start_worker("a", "--refuse", "WeightsUnavailableError", addresses=addresses)
    await cluster.start_worker("b", "--refuse", "InvalidWeightsError", addresses=addresses[::-1])
    first, second = [await client.create(numbered("x", 50)) for client in (cluster.client, other)]
    for name in (first, second):
        results = await cluster.client.results(name)
        job = await cluster.client.get(name)
        assert job.state == jobs_pb2.Job.STATE_FAILED
        error = from_status(job.error)
        assert isinstance(error, errors.WeightsUnavailableError | errors.InvalidWeightsError)
        assert len(results) == 50
        assert {(type(from_status(result.error)), result.error.message) for result in results.values()} == {
            (type(error), str(error))
        }
        assert (job.committed_count, job.error_count) == (50, 50)
        rows = await cluster.client.read(name)
        assert [result.item_id for result, _ in await cluster.client.read(name, rows[20][1])] == [
            result.item_id for result, _ in rows[21:]
        ]


@pytest.mark.slow
async def test_a_fleet_that_drains_or_is_gone_fails_no_job(cluster: Cluster) -> None:
    await cluster.start(load_timeout=0.5)
    refusing = await cluster.start_worker("a", "--refuse", "WeightsUnavailableError")
    name = await cluster.client.create(numbered("x", 20))
    await asyncio.sleep(0.2)
    refusing.terminate()
    await asyncio.to_thread(refusing.wait)
    await asyncio.sleep(1.5)
    job = await cluster.client.get(name)
    assert not job.error_count and job.state in (jobs_pb2.Job.STATE_QUEUED, jobs_pb2.Job.STATE_RUNNING)
    assert "no worker" in job.wait_reason.message
    await cluster.start_worker("b")
    assert_right(numbered("x", 20), await cluster.client.results(name))


async def test_a_job_that_no_worker_can_run_says_so(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.start_worker("a", "--builders", "resnet50")
    name = await cluster.client.create([b"x"], MODEL, OTHER_MODEL)

    async def one_done() -> jobs_pb2.Job | None:
        job = await cluster.client.get(name)
        return job if job.committed_count == 1 else None

    job = await until(one_done)
    assert OTHER_MODEL in job.wait_reason.message
    runnable = await cluster.client.create([b"y"])
    assert_right([b"y"], await cluster.client.results(runnable))
    assert not (await cluster.client.get(runnable)).HasField("wait_reason")
