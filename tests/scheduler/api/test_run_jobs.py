"""Short jobs over one call of `RunJobs`, as clients up to 0.5 send them, and over `CreateJob`."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TypeAlias

import grpc.aio
import pytest
from tests.support.scheduler.cluster import Cluster, job_of
from tests.support.scheduler.queue_steps import MODEL

from zoofleet import AsyncClient, Classify
from zoofleet._wire.status import from_status
from zoofleet.errors import InvalidArgumentError, JobNotFoundError, UnknownModelError
from zoofleet.v1 import jobs_pb2, vision_pb2

Call: TypeAlias = grpc.aio.StreamStreamCall[jobs_pb2.RunJobsRequest, jobs_pb2.RunJobsResponse]

TASKS = [Classify(MODEL)]


def request(number: int, *items: bytes, model: str = MODEL) -> jobs_pb2.RunJobsRequest:
    batch = [
        vision_pb2.Item(item_id=str(place), media=[vision_pb2.Media(data=data)]) for place, data in enumerate(items)
    ]
    spec = jobs_pb2.JobSpec(job=job_of(model))
    return jobs_pb2.RunJobsRequest(id=number, spec=spec, items=vision_pb2.ItemBatch(items=batch))


async def responses(call: Call) -> dict[int, list[jobs_pb2.RunJobsResponse]]:
    """All responses by the number of their request."""
    found: dict[int, list[jobs_pb2.RunJobsResponse]] = {}
    async for response in call:
        found.setdefault(response.id, []).append(response)
    return found


async def test_jobs_of_a_call_fail_and_succeed_by_themselves(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.start_worker("w")
    sent = [request(7, b"a", b"b"), request(2**40, b"x", model="resnt18"), request(0), request(1, b"c")]
    found = await responses(cluster.client.jobs.RunJobs(iter(sent)))
    assert found.keys() == {7, 2**40, 0, 1}
    for number, items in ((7, 2), (1, 1)):
        first, second = found[number]
        assert first.job.item_count == items
        assert list(second.batch.results) == [result for result, _ in await cluster.client.read(first.job.name)]
        assert len(second.batch.results) == items
    (unknown,), (empty,) = found[2**40], found[0]
    assert isinstance(from_status(unknown.error), UnknownModelError) and "resnt18" in unknown.error.message
    assert isinstance(from_status(empty.error), InvalidArgumentError) and "a batch of 0" in empty.error.message


async def test_results_come_whichever_scheduler_has_the_work_done(cluster: Cluster, monkeypatch) -> None:
    monkeypatch.setattr("zoofleet.scheduler.api.job_stream._SOON", 60.0)  # a busy machine needs more than a second
    await cluster.start()
    client = cluster.client
    await cluster.start()
    await cluster.start_worker("w")
    found = await responses(client.jobs.RunJobs(request(number, b"x") for number in range(40)))
    assert [len(found[number][1].batch.results) for number in range(40)] == [1] * 40


async def test_a_job_outlives_its_call_and_its_client(cluster: Cluster) -> None:
    await cluster.start()
    call = cluster.client.jobs.RunJobs()
    await call.write(request(1, b"x"))
    name = (await call.read()).job.name
    assert not (await call.read()).batch.results  # nobody runs it, and it is not waited for in vain
    await call.write(request(2, b"y"))
    call.cancel()
    await cluster.start_worker("w")
    assert len(await cluster.client.results(name)) == 1


@pytest.mark.slow
async def test_a_client_gets_results_once_and_keeps_no_call_open(cluster: Cluster) -> None:
    scheduler = await cluster.start(shutdown_grace=120.0)
    await cluster.start_worker("w")
    async with AsyncClient(cluster.address) as client:

        async def run(data: bytes) -> int:
            job = await client.create_job([data], TASKS)
            async with aclosing(client.read_results(job.name)) as results:
                return len([result async for result in results if result.error is None])

        assert await asyncio.gather(*(run(bytes([number])) for number in range(30))) == [1] * 30
        job = await client.create_job([b"x"], TASKS)
        assert (await client.wait_job(job.name)).finished
        for _ in range(2):
            assert len([result async for result in client.read_results(job.name)]) == 1
        deleted = await client.create_job([b"x"], TASKS)
        await client.wait_job(deleted.name)
        await client.delete_job(deleted.name)
        with pytest.raises(JobNotFoundError):
            await anext(client.read_results(deleted.name))
        # The scheduler need not wait for an idle client, and the next job goes to another one.
        async with asyncio.timeout(30):
            await cluster.stop(scheduler)
        await cluster.start(address=scheduler.address)
        assert await run(b"z") == 1


async def test_earlier_clients_send_a_short_job_as_one_message(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.start_worker("w")
    sent = request(1, b"a", b"b")
    whole = jobs_pb2.CreateJobRequest(spec=sent.spec, items=sent.items, accepts_batches=True, is_short=True)
    job = await cluster.client.jobs.CreateJob(iter([whole]))
    assert job.item_count == 2
    assert (await cluster.client.results(job.name)).keys() == {"0", "1"}
