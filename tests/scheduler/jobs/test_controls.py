"""Pausing, changing and retrying with real processes: schedulers and workers that die, the SDK and the command line."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections import Counter
from datetime import UTC, datetime, timedelta

import grpc
import pytest
from google.protobuf.field_mask_pb2 import FieldMask
from tests.support.forked import PYTHON
from tests.support.scheduler.cluster import Cluster
from tests.support.scheduler.fake_worker import label
from tests.support.scheduler.queue_steps import MODEL
from tests.support.waiting import until

from zoofleet import AsyncClient, JobState, Task, errors
from zoofleet.v1 import jobs_pb2


def executions_of(cluster: Cluster, items: list[bytes]) -> list[int]:
    begun = Counter(cluster.executions())
    return [begun[item.decode()] for item in items]


@pytest.mark.slow
@pytest.mark.usefixtures("short_timeouts")
async def test_a_paused_job_stays_so_while_its_scheduler_dies(cluster: Cluster) -> None:
    first, address = await cluster.start_process()
    _, other_address = await cluster.start_process()
    cluster.client = cluster.connect(address)
    await until(lambda: _answers(cluster))
    await cluster.start_worker("a", "--max-inflight", "8", addresses=[address, other_address])
    items = [b"sleep 0.2 %d" % index for index in range(40)]
    name = await cluster.client.create(items)
    await until(lambda: _has_begun(cluster))
    paused = await cluster.client.jobs.PauseJob(jobs_pb2.PauseJobRequest(name=name))
    assert paused.paused and "resume it" in paused.wait_reason.message
    first.kill()
    first.wait()
    cluster.client = cluster.connect(other_address)

    async def expired() -> bool:
        """Whether the other scheduler has taken the first one's leases back."""
        return not await cluster.store.call("EXISTS", "{zoofleet}:leases")

    await until(expired)
    begun = sum(executions_of(cluster, items))
    assert begun < 40
    await asyncio.sleep(1)
    assert sum(executions_of(cluster, items)) == begun
    assert (await cluster.client.get(name)).paused
    await cluster.client.jobs.ResumeJob(jobs_pb2.ResumeJobRequest(name=name))
    results = await cluster.client.results(name)
    assert [results[f"item-{index}"].classification.labels[0] for index in range(40)] == [label(item) for item in items]


@pytest.mark.slow
@pytest.mark.usefixtures("short_timeouts")
async def test_items_that_wait_for_a_retry_outlive_worker_and_scheduler(cluster: Cluster) -> None:
    changes = {"retry_backoff": 2.0}
    scheduler, address = await cluster.start_process(**changes)
    _, other_address = await cluster.start_process(**changes)
    cluster.client = cluster.connect(address)
    await until(lambda: _answers(cluster))
    worker = await cluster.start_worker("a", addresses=[address, other_address])
    items = [b"away 1 %d" % index if index % 3 == 0 else b"fine %d" % index for index in range(12)]
    name = await cluster.client.create(items)

    async def postponed() -> bool:
        job = await cluster.client.get(name)
        return bool(job.committed_count == 8)  # the others of the same chunk

    await until(postponed)
    for process in (worker, scheduler):
        process.kill()
        process.wait()
    cluster.client = cluster.connect(other_address)
    await cluster.start_worker("b", addresses=[other_address])
    results = await cluster.client.results(name)
    assert len(results) == 12
    assert not any(result.HasField("error") for result in results.values())
    assert executions_of(cluster, items) == [2 if index % 3 == 0 else 1 for index in range(12)]


async def test_the_last_error_stays_where_no_retry_helps(cluster: Cluster) -> None:
    await cluster.start(retry_backoff=0.05)
    await cluster.start_worker("a")
    items = [b"away 99", b"fine", b"bad"]
    name = await cluster.client.create(items, max_item_retries=2)
    results = await cluster.client.results(name)
    assert [results[f"item-{index}"].error.code for index in range(3)] == [14, 0, 3]
    assert executions_of(cluster, items) == [3, 1, 1]


async def test_a_job_over_its_error_budget_ends_and_says_why(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.start_worker("a", "--parallel", "1", "--max-inflight", "4")
    items = [b"bad %d" % index for index in range(200)]
    name = await cluster.client.create(items, max_error_share=0.05)
    async for response in cluster.client.jobs.WatchJob(jobs_pb2.WatchJobRequest(name=name)):
        job = response.job
    assert job.state == jobs_pb2.Job.STATE_FAILED
    assert "of 200 results are errors" in job.error.message and job.error.message.endswith("the latest: bad")
    assert sum(executions_of(cluster, items)) < 100


@pytest.mark.slow
async def test_a_deadline_stops_what_runs_and_keeps_what_is_in(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.start_worker("a", "--parallel", "1", "--max-inflight", "4")
    name = await cluster.client.create([b"fine", *(b"sleep 0.5 %d" % index for index in range(40))])
    await until(lambda: cluster.client.read(name, follow=False))
    deadline = jobs_pb2.Job(name=name)
    deadline.deadline.FromDatetime(datetime.now(UTC) + timedelta(seconds=0.5))
    await cluster.client.jobs.UpdateJob(
        jobs_pb2.UpdateJobRequest(job=deadline, update_mask=FieldMask(paths=["deadline"]))
    )
    results = await cluster.client.results(name)
    assert {result.error.code for result in results.values()} == {0, 4}
    assert len(results) == 41
    begun = len(cluster.executions())
    await asyncio.sleep(1)
    assert len(cluster.executions()) == begun


async def test_calls_that_cannot_be_are_refused(cluster: Cluster) -> None:
    await cluster.start()
    jobs = cluster.client.jobs
    name = await cluster.client.create([b"x"])
    refused = [
        (jobs.PauseJob(jobs_pb2.PauseJobRequest(name="x")), grpc.StatusCode.INVALID_ARGUMENT),
        (jobs.ResumeJob(jobs_pb2.ResumeJobRequest(name=f"jobs/{'0' * 32}")), grpc.StatusCode.NOT_FOUND),
        (jobs.UpdateJob(jobs_pb2.UpdateJobRequest()), grpc.StatusCode.INVALID_ARGUMENT),
        (
            jobs.UpdateJob(jobs_pb2.UpdateJobRequest(job=jobs_pb2.Job(name=name, tenant="other"))),
            grpc.StatusCode.INVALID_ARGUMENT,
        ),
    ]
    for call, code in refused:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call
        assert caught.value.code() is code
    await jobs.CancelJob(jobs_pb2.CancelJobRequest(name=name))
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await jobs.PauseJob(jobs_pb2.PauseJobRequest(name=name))
    assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION


async def test_the_sdk_controls_jobs(cluster: Cluster) -> None:
    await cluster.start()
    later = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
    async with AsyncClient(cluster.address) as client:
        job = await client.create_job(
            [b"x"], [Task(MODEL)], deadline=later, max_error_share=0.25, max_item_retries=0, ttl=60
        )
        assert (job.deadline, job.max_error_share, job.max_item_retries, job.paused) == (later, 0.25, 0, False)
        assert (await client.pause_job(job.name)).paused
        assert not (await client.resume_job(job.name)).paused
        changed = await client.update_job(job.name, priority=0, ttl=30, deadline="never")
        assert (changed.priority, changed.ttl, changed.deadline) == (0, timedelta(seconds=30), None)
        changed = await client.update_job(job.name, deadline=later, priority=9)
        assert (changed.priority, changed.ttl, changed.deadline) == (9, timedelta(seconds=30), later)
        with pytest.raises(errors.InvalidArgumentError, match="nothing to change"):
            await client.update_job(job.name)
        with pytest.raises(errors.InvalidArgumentError, match="time zone"):
            await client.update_job(job.name, deadline=datetime(2030, 1, 1))
        with pytest.raises(errors.InvalidArgumentError, match="max_item_retries"):
            await client.create_job([b"x"], [Task(MODEL)], max_item_retries=-1)
        ended = await client.update_job(job.name, deadline=datetime.now(UTC) - timedelta(seconds=1))
        assert ended.state is JobState.FAILED
        assert isinstance(ended.error, errors.DeadlineExceededError)


@pytest.mark.slow
async def test_the_command_line_controls_jobs(cluster: Cluster) -> None:
    await cluster.start()
    name = await cluster.client.create([b"x"])

    async def zoofleet(*arguments: str) -> str:
        command = [PYTHON, "-m", "zoofleet", "jobs", *arguments]
        environment = os.environ | {"ZOOFLEET_ADDRESS": cluster.address, "COLUMNS": "300"}
        run = await asyncio.to_thread(
            subprocess.run, command, env=environment, capture_output=True, text=True, timeout=120, check=False
        )
        return run.stdout + run.stderr

    assert await zoofleet("pause", name) == f"{name} queued, paused\n"
    assert "queued, paused" in await zoofleet("list")
    assert "waiting: the job is paused; resume it" in await zoofleet("get", name)
    assert await zoofleet("resume", name) == f"{name} queued\n"
    await zoofleet("update", name, "--priority", "-3", "--deadline", "2100-01-31T18:00Z", "--ttl", "90")
    job = await cluster.client.get(name)
    assert (job.priority, job.deadline.ToJsonString(), job.ttl.seconds) == (-3, "2100-01-31T18:00:00Z", 90)
    await zoofleet("update", name, "--deadline", "never")
    assert not (await cluster.client.get(name)).HasField("deadline")
    assert "2027-01-31T18:00" in await zoofleet("update", name, "--deadline", "soon")
    assert "--priority, --ttl or --deadline" in await zoofleet("update", name)


async def _answers(cluster: Cluster) -> bool:
    try:
        await cluster.client.workers()
    except grpc.aio.AioRpcError:
        return False
    return True


async def _has_begun(cluster: Cluster) -> bool:
    return bool(cluster.executions())
