"""How much a worker gets at once: videos, large photos, and items whose downloads hang."""

import pytest
from tests.support.scheduler.cluster import assert_right, messages, numbered
from tests.support.scheduler.queue_steps import MODEL
from tests.support.waiting import further_calls, until

from zoofleet._values.segment_items import segment_item
from zoofleet.scheduler.dispatch import admission
from zoofleet.scheduler.dispatch.dispatcher import Dispatcher
from zoofleet.v1 import jobs_pb2, vision_pb2

HANGING = "sleep 3600"


async def start_worker(cluster, milliseconds, *options):
    measured = ("--loaded", MODEL, "--item-milliseconds", str(milliseconds))
    await cluster.start_worker("a", *measured, "--extended", "--level", "5", "--parallel", "10000", *options)


async def settled_count(cluster, least):
    """Return how many hanging items the worker has, some sweeps after it has had `least`."""
    await until(lambda: cluster.executions().count(HANGING) >= least)
    await further_calls(Dispatcher, "_sweep", 5)
    return cluster.executions().count(HANGING)


def hanging(count, root):
    return [vision_pb2.Item(item_id=str(n), media=[{"uri": f"{root}/sleep%203600"}]) for n in range(count)]


@pytest.mark.parametrize(
    ("milliseconds", "frames", "count"),
    [(5, 20, 18), (6, 256, 9), (1000, 20, 1)],
    ids=["decoders", "device", "slow model"],
)
async def test_segments_are_admitted_until_the_decoders_or_the_device_are_full(cluster, milliseconds, frames, count):
    await cluster.start()
    await start_worker(cluster, milliseconds, "--video-decoders", "16")
    job = jobs_pb2.Job(tasks=[{"model": MODEL, "video": {}}])
    segment = vision_pb2.VideoSegment(taken=[{"options": {}, "frames": range(frames)}])
    await cluster.client.jobs.CreateJob(messages(job, [segment_item("a.mp4", n, n + 1, segment) for n in range(30)]))
    assert await settled_count(cluster, count) == count


@pytest.mark.parametrize(("threads", "limit", "count"), [(0, None, 4), (8, None, 8), (8, 2000, 2)])
async def test_the_bytes_in_flight_grow_with_the_decoders_unless_they_are_set(
    cluster, monkeypatch, threads, limit, count
):
    monkeypatch.setattr(admission, "_MIN_BYTES", 4000)
    monkeypatch.setattr(admission, "_BYTES_PER_DECODER", 1000)
    await cluster.start(inflight_bytes=limit, chunk_bytes=1000)
    await start_worker(cluster, 1, "--decode-threads", str(threads))
    photos = [
        vision_pb2.Item(item_id=str(n), media=[{"data": HANGING.encode()}, {"data": bytes(1000)}]) for n in range(20)
    ]
    await cluster.client.create(photos)
    assert await settled_count(cluster, count) == count


@pytest.mark.parametrize("milliseconds", [25, 0], ids=["measured", "unmeasured"])
async def test_hanging_urls_stall_no_other_job_and_are_bounded(cluster, monkeypatch, milliseconds):
    monkeypatch.setattr(admission, "_OVERDUE_SECONDS", 0.1)
    await cluster.start()
    await start_worker(cluster, milliseconds, "--empty-pipeline")
    await cluster.client.create(hanging(1000, "https://example.org"))
    sent = numbered("image", 100)
    assert_right(sent, await cluster.client.results(await cluster.client.create(sent)))
    assert await settled_count(cluster, 1) <= 5 * 64


async def test_local_files_that_take_long_are_device_work(cluster, monkeypatch):
    monkeypatch.setattr(admission, "_OVERDUE_SECONDS", -60)
    await cluster.start()
    await start_worker(cluster, 1000)
    await cluster.client.create(hanging(20, "file:///data"))
    assert await settled_count(cluster, 3) == 3
