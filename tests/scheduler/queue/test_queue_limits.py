"""Uploads at their edge, data that are lost, and bytes."""

from __future__ import annotations

import uuid
from typing import Any

import pytest
from tests.support.scheduler.queue_steps import (
    MODEL,
    claim,
    left_over,
    put,
    read,
    register,
    spec_of,
    stored_bytes,
    try_claim,
)
from tests.support.scheduler.timed_store import TimedStore

from zoofleet._wire.kinds import resolve
from zoofleet._wire.status import from_status
from zoofleet.errors import AbortedError, DataLossError, InvalidArgumentError, ResourceExhaustedError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import NewJob, ReadyResult, StagedItem
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2, vision_pb2

ITEMS = [StagedItem(f"item-{index}", b"data") for index in range(50)]


def job_of(job_id: str, count: int, data_count: int) -> NewJob:
    return NewJob(job_id, spec_of(resolve(vision_pb2.Task(model=MODEL))[0]), "", "", count, data_count)


async def test_an_upload_past_its_expiry_is_never_acknowledged(store: Store, clock: TimedStore) -> None:
    queue = Queue(store, SchedulerConfig(upload_timeout=0.1))
    await queue.stage("late", 0, 1, ITEMS)
    await clock.advance(150)  # and no sweep
    with pytest.raises(AbortedError):
        await queue.stage("late", 50, 1, [StagedItem("one more", b"data")])
    with pytest.raises(AbortedError):
        await queue.publish(job_of("late", 50, 50))
    assert await left_over(store) == {"bytes"}
    assert await stored_bytes(store) == 0


@pytest.mark.parametrize("lost", ["items", "ids", "results"])
async def test_an_upload_of_which_something_is_lost_is_never_acknowledged(
    queue: Queue, store: Store, lost: str
) -> None:
    await queue.stage("upload", 0, 1, [*ITEMS[:40], StagedItem("failed", b"", b"\x08\x03")])
    await store.call("DEL", f"{keys.job('upload')}:{lost}")
    with pytest.raises(AbortedError):
        await queue.publish(job_of("upload", 41, 40))
    assert await stored_bytes(store) == 0


async def test_a_batch_that_was_lost_ends_the_upload(queue: Queue, store: Store) -> None:
    await queue.stage("upload", 0, 1, ITEMS[:10])
    await store.call("DEL", keys.ids("upload"))
    with pytest.raises(AbortedError):
        await queue.stage("upload", 10, 1, ITEMS[10:20])


async def test_the_last_items_come_with_the_step_that_makes_the_job(queue: Queue) -> None:
    await queue.stage("upload", 0, 1, ITEMS[:40])
    for job, last in ((job_of("upload", 50, 50), ITEMS[40:]), (job_of("short", 3, 3), ITEMS[:3])):
        await queue.publish(job, last)
        leased = [
            item.item_id for _ in range(0, len(ITEMS), 4) if (lease := await try_claim(queue)) for item in lease.items
        ]
        assert leased == [f"item-{index}" for index in range(job.item_count or 0)]


@pytest.mark.parametrize(
    ("error", "says", "count", "last"),
    [
        (InvalidArgumentError, "'item-3'", 41, [ITEMS[3]]),
        (AbortedError, "lost", 45, ITEMS[41:45]),
        (ResourceExhaustedError, "50 items", 51, [StagedItem(f"more-{index}", b"data") for index in range(11)]),
        (ResourceExhaustedError, "10000 bytes", 41, [StagedItem("large", b"x" * 10_000)]),
    ],
)
async def test_last_items_that_are_refused_make_no_job(
    queue: Queue, store: Store, error: type[Exception], says: str, count: int, last: list[StagedItem]
) -> None:
    await queue.stage("upload", 0, 1, ITEMS[:40])
    with pytest.raises(error, match=says):
        await queue.publish(job_of("upload", count, count), last)
    assert await try_claim(queue) is None
    await queue.discard("upload")
    assert await stored_bytes(store) == 0


async def test_ids_come_with_the_items_or_from_the_list_of_earlier_versions(queue: Queue, store: Store) -> None:
    names = ["a", "ü" * 64, "z" * 127, "y" * 128, "x" * 256, "last"]
    await queue.stage("upload", 0, 1, [StagedItem(name, b"\x12data") for name in names])
    await queue.publish(job_of("upload", len(names), len(names)))
    await store.call("HSET", keys.items("upload"), 4, b"\x12data")  # as an earlier version has stored it
    await store.call("LSET", keys.ids("upload"), 0, "not looked up")
    leased = [*(await claim(queue, 3)).items, *(await claim(queue, 3)).items]
    assert [item.item_id for item in leased] == names
    assert {item.data for item in leased} == {b"\x12data"}


async def test_large_items_come_past_the_script_among_small_ones(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    queue = Queue(store, SchedulerConfig(chunk_bytes=100_000))
    sizes = (40_000, 5, 8191, 40_000, 40_000, 8192, 8193, 200_000)
    items = [StagedItem(f"item-{index}", bytes([65 + index]) * size) for index, size in enumerate(sizes)]
    await queue.publish(job_of("upload", len(items), len(items)), items)
    await register(store)
    answers, run = [], store.run

    async def recorded(*arguments: Any, **named: Any) -> Any:
        answers.append(await run(*arguments, **named))
        return answers[-1]

    monkeypatch.setattr(store, "run", recorded)
    leases = [await claim(queue, 8) for _ in range(3)]
    assert [len(lease.items) for lease in leases] == [4, 3, 1]
    assert [StagedItem(item.item_id, item.data) for lease in leases for item in lease.items] == items
    assert len(repr(answers)) < 40_000


@pytest.mark.parametrize("fate", ["lost", "cancelled"])
async def test_a_large_item_may_go_between_its_claim_and_its_reading(
    store: Store, fate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(store, SchedulerConfig())
    job_id = await put(queue, 3, data=b"x" * 40_000)
    await register(store)
    call = store.call

    async def too_late(*command: Any) -> Any:
        monkeypatch.undo()
        await (call("HDEL", keys.items(job_id), 1) if fate == "lost" else queue.cancel(job_id))
        return await call(*command)

    monkeypatch.setattr(store, "call", too_late)
    assert await try_claim(queue) is None
    if fate == "cancelled":
        assert await try_claim(queue) is None
        return
    lease = await claim(queue)
    assert ([item.index for item in lease.items], lease.attempts) == ([0, 2], 0)
    (result,) = await read(queue, await queue.get(job_id))
    assert (result.item_id, type(from_status(result.error))) == ("item-1", DataLossError)


async def test_an_item_whose_data_are_lost_ends_alone(queue: Queue, store: Store) -> None:
    job_id = await put(queue, 4)
    await store.call("HDEL", keys.items(job_id), 1)
    lease = await claim(queue)
    assert [item.index for item in lease.items] == [0, 2, 3]
    job = await queue.get(job_id)
    assert (job.committed, job.errors) == (1, 1)
    (result,) = await read(queue, job)
    assert (result.item_id, type(from_status(result.error))) == ("item-1", DataLossError)
    gone = await put(queue, 2)
    await store.call("DEL", keys.items(gone))
    assert await try_claim(queue) is None
    assert (await queue.get(gone)).state == jobs_pb2.Job.STATE_SUCCEEDED


async def test_a_job_that_is_lost_stops_nobody(queue: Queue, store: Store) -> None:
    await store.call("DEL", keys.job(await put(queue, 2)))
    job_id = await put(queue, 2)
    assert (await claim(queue)).job_id == job_id


async def test_one_tenants_bytes_are_not_anothers(queue: Queue, store: Store) -> None:
    await put(queue, 9, tenant="full", data=bytes(1000))
    with pytest.raises(ResourceExhaustedError, match=r"'full'.*10000 bytes") as caught:
        await put(queue, 2, tenant="full", data=bytes(1000))
    assert caught.value.retry_after
    await put(queue, 9, tenant="other", data=bytes(1000))


async def test_all_tenants_share_the_store(store: Store) -> None:
    queue = Queue(store, SchedulerConfig(max_stored_bytes=15_000))
    await put(queue, 9, tenant="a", data=bytes(1000))
    with pytest.raises(ResourceExhaustedError, match="15000 bytes"):
        await put(queue, 9, tenant="b", data=bytes(1000))


async def test_results_count_and_a_job_ends_where_they_are_too_many(queue: Queue, store: Store) -> None:
    job_id = await put(queue, 40)
    leases = [await claim(queue) for _ in range(4)]
    flow = vision_pb2.Result(item_id="x", model="y" * 1000).SerializeToString()
    for lease in leases[:2]:
        await queue.commit(lease, [ReadyResult(item.index, False, flow) for item in lease.items])
    with pytest.raises(ResourceExhaustedError):
        await put(queue, 20, data=bytes(100))
    await queue.commit(leases[2], [ReadyResult(item.index, False, flow) for item in leases[2].items])
    job = await queue.get(job_id)
    assert job.state == jobs_pb2.Job.STATE_FAILED
    assert job.error is not None and isinstance(from_status(job.error), ResourceExhaustedError)
    assert (job.committed, job.errors) == (40, 28)
    assert len(await read(queue, job)) == 12
    missing, _ = await queue.read_missing(job, 0)
    assert {type(from_status(vision_pb2.Result.FromString(row.data).error)) for row in missing} == {
        ResourceExhaustedError
    }
    assert len(missing) == 28
    assert await try_claim(queue) is None
    await queue.delete(job_id)
    assert await stored_bytes(store, "default") == 0
    assert await left_over(store) == {"bytes", "sequence", "token"}
    await put(queue, 20, data=bytes(100))


async def test_bytes_come_back_when_a_job_expires(queue: Queue, store: Store, clock: TimedStore) -> None:
    job_id = await put(queue, 4, ttl=0.05, request_id=str(uuid.uuid4()), failed=[1])
    lease = await claim(queue)
    await queue.commit(lease, [ReadyResult(item.index, False, b"result") for item in lease.items])
    assert (await queue.get(job_id)).finished
    assert await stored_bytes(store) > 0
    await clock.advance(100)
    await queue.reap()
    assert await stored_bytes(store) == 0
    assert await left_over(store) == {"bytes", "sequence", "token"}


async def test_a_full_sweep_says_that_there_is_more(queue: Queue, clock: TimedStore) -> None:
    store_queue = queue
    for _ in range(11):
        for tenant in range(10):
            await put(store_queue, 1, tenant=f"tenant-{tenant}", ttl=0.001, failed=[0])
    await clock.advance(50)
    first, second = await queue.reap(), await queue.reap()
    assert (first.jobs, first.more) == (100, True)
    assert (second.jobs, second.more) == (10, False)
