"""Whatever dies in the middle of a job, it ends with one result for each item."""

from __future__ import annotations

import time
from collections import Counter
from pathlib import Path

import pytest
from tests.support.cluster import Cluster, jpegs

from zoofleet import Client, Job, JobState, Task

pytestmark = pytest.mark.cluster

MODEL = "mobilenet_v3_large@random"
COUNT = 200


def wait_until_committed(client: Client, name: str, count: int) -> Job:
    """The job, once at least `count` and not all of its results are in."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        job = client.get_job(name)
        if job.committed_count >= count:
            assert job.state is JobState.RUNNING
            return job
        time.sleep(0.02)
    raise AssertionError(f"no {count} results within 120 s: {client.get_job(name)}")


def assert_complete(client: Client, name: str) -> None:
    """A result for each item, exactly one, and none an error."""
    job = client.wait_job(name, timeout=180)
    results = list(client.read_results(name))
    assert job.state is JobState.SUCCEEDED
    assert job.committed_count == COUNT
    assert Counter(result.item_id for result in results) == Counter(str(i) for i in range(COUNT))
    assert [result.error for result in results if result.error] == []


def test_worker_killed_in_the_middle_of_a_job(cluster: Cluster) -> None:
    cluster.start_scheduler()
    worker = cluster.start_worker()
    with Client(cluster.address) as client:
        job = client.create_job(jpegs(COUNT), [Task(MODEL)])
        killed_at = wait_until_committed(client, job.name, 40)
        worker.kill()
        worker.wait()
        assert killed_at.committed_count < COUNT
        cluster.start_worker()
        assert_complete(client, job.name)


@pytest.mark.slow
def test_scheduler_killed_in_the_middle_of_a_job(cluster: Cluster) -> None:
    scheduler = cluster.start_scheduler()
    cluster.start_worker()
    with Client(cluster.address) as client:
        job = client.create_job(jpegs(COUNT), [Task(MODEL)])
        killed_at = wait_until_committed(client, job.name, 40)
        scheduler.kill()
        scheduler.wait()
        assert killed_at.committed_count < COUNT
        cluster.start_scheduler()
        assert_complete(client, job.name)


@pytest.mark.slow
def test_a_video_goes_on_when_its_worker_is_killed(cluster: Cluster, media: Path) -> None:
    cluster.start_scheduler()
    worker = cluster.start_worker()
    seen = []
    with Client(cluster.address) as client:
        for frame in client.analyze_video(media / "bigbuckbunny.mp4", [Task(MODEL)], max_frames=60):
            assert frame.results[0].error is None
            seen.append(frame.frame_index)
            if len(seen) == 20:
                worker.kill()
                worker.wait()
                cluster.start_worker()
    assert seen == list(range(60))
