"""How much a worker gets, who pays for it, and workers that keep failing."""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter

import pytest
from tests.support.scheduler.cluster import Cluster
from tests.support.scheduler.fake_worker import label
from tests.support.scheduler.queue_steps import (
    BUILDERS,
    MODEL,
    OTHER_MODEL,
    claim,
    outcomes,
    put,
    register,
    spec_of,
    try_claim,
)
from tests.support.scheduler.timed_store import TimedStore

from zoofleet._wire.kinds import resolve
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.fleet.chunk_sizing import Pace
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import Lease, NewJob, StagedItem, Taker
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2, vision_pb2

SLOW, FAST = 0.4, 0.001
"""Device seconds of an item."""


async def claim_at(queue: Queue, costs: dict[str, float], worker: str = "w", items: int = 256) -> Lease | None:
    pace = Pace(costs, 0.5, 256)
    return await queue.claim(worker, items, builders=BUILDERS, instance=worker, window=10_000, costs=pace.costs)


async def test_chunks_are_as_long_as_their_items_are_cheap(store: Store) -> None:
    queue = Queue(store, SchedulerConfig(chunk_seconds=0.5))
    await put(queue, 600)
    sizes: dict[float, int] = {}
    for cost in (2.0, 0.25, 0.05, 0.0001):
        lease = await claim_at(queue, {MODEL: cost})
        assert lease is not None
        sizes[cost] = len(lease.items)
    assert sizes == {2.0: 1, 0.25: 2, 0.05: 10, 0.0001: 256}


async def test_a_worker_that_has_measured_nothing_goes_by_the_operations_of_the_catalog(store: Store) -> None:
    queue = Queue(store, SchedulerConfig())
    await put(queue, 600, MODEL, tenant="a")
    await put(queue, 600, OTHER_MODEL, tenant="b")
    leases = [await claim_at(queue, {}) for _ in range(2)]
    counts = {lease.tenant: len(lease.items) for lease in leases if lease}
    assert counts["b"] > 5 * counts["a"] > 0  # MobileNetV3 has 0.2, ResNet-50 4.1 billion operations


@pytest.mark.slow
async def test_tenants_get_equal_device_time_not_equally_many_items(store: Store) -> None:
    queue = Queue(store, SchedulerConfig(max_tenant_bytes=10**9))
    await put(queue, 2_000, MODEL, tenant="slow")
    await put(queue, 20_000, OTHER_MODEL, tenant="fast")
    seconds = {"slow": 0.0, "fast": 0.0}
    costs = {MODEL: SLOW, OTHER_MODEL: FAST}
    for _ in range(60):
        lease = await claim_at(queue, costs)
        assert lease is not None
        seconds[lease.tenant] += len(lease.items) * costs[MODEL if lease.tenant == "slow" else OTHER_MODEL]
        await queue.commit(lease, outcomes(lease))
    assert 0.8 < seconds["slow"] / seconds["fast"] < 1.25


def test_a_slow_worker_holds_little_and_a_fast_one_much() -> None:
    slow, fast, new = (Pace(costs, 0.5, 256) for costs in ({MODEL: 2.0}, {MODEL: FAST}, {}))
    assert (slow.window(64), fast.window(64), new.window(64)) == (64, 1024, 64)
    assert (fast.chunk(1024), new.chunk(64), new.chunk(8)) == (256, 16, 16)
    assert slow.is_busy({MODEL: 3}, 64) and not slow.is_busy({MODEL: 2}, 64)
    assert not fast.is_busy({MODEL: 450}, 64) and fast.is_busy({MODEL: 550}, 64)
    assert not new.is_busy({MODEL: 63}, 64)
    assert fast.is_busy({MODEL: 1, OTHER_MODEL: 64}, 64)  # what the other one costs is not known yet


def test_a_large_window_fills_only_with_items_of_known_cost() -> None:
    gpu, new = Pace({MODEL: 1 / 5000}, 0.5, 256), Pace({}, 0.5, 256)
    assert (new.window(1024), new.chunk(new.window(1024))) == (64, 16)
    assert gpu.is_busy({OTHER_MODEL: 64}, 1024)
    assert gpu.window(1024) == 1024
    assert not gpu.is_busy({MODEL: 1024}, 1024)


async def test_a_full_worker_leaves_other_models_to_others_for_longer(store: Store) -> None:
    queue = Queue(store, SchedulerConfig())
    await put(queue, 50, OTHER_MODEL)
    await put(queue, 500, MODEL)
    assert "resnet50" not in Pace({}, 0.5, 256).crowded
    passed: Counter[int] = Counter()
    for free in (1 << 40, 1 << 20):
        crowded = Pace({}, 0.5, 256, free).crowded
        while True:
            lease = await queue.claim(
                "w", 1, builders=BUILDERS, instance="w", window=10_000, loaded=[MODEL], crowded=crowded
            )
            assert lease is not None
            if b"mobilenet" in lease.task:
                break
            passed[free] += 1
    assert passed == {1 << 40: 8, 1 << 20: 64}


async def fail(queue: Queue, clock: TimedStore, worker: str, times: int) -> float:
    pause = 0.0
    for _ in range(times):
        pause = await queue.note_fault(worker)
        await clock.advance(30)
    return pause


async def test_a_worker_that_keeps_failing_is_set_aside_for_all_replicas_and_probed(
    store: Store, clock: TimedStore
) -> None:
    config = SchedulerConfig(sweep_interval=0.02, refusal_backoff=0.3)
    queue, replica = Queue(store, config), Queue(store, config)
    await register(store, "v")
    await put(queue, 40)
    assert await fail(queue, clock, "w", 2) == 0
    assert await claim_at(replica, {}, items=2) is not None
    assert await fail(queue, clock, "w", 1) == 0.3
    assert await claim_at(replica, {}, items=2) is None
    assert await claim_at(replica, {}, "v", items=2) is not None  # others go on
    # What it had comes back, and then one chunk shows whether it is well.
    for token in await store.call("HKEYS", "{zoofleet}:held:w"):
        job, task, start = await store.call("HMGET", f"{{zoofleet}}:lease:{int(token)}", "job", "task", "start")
        await store.run("release", token, job, task, start, "INNOCENT", 4, b"", 100)
    await clock.advance(350)
    probe = await claim_at(replica, {}, items=2)
    assert probe is not None
    assert await claim_at(queue, {}, items=2) is None
    await replica.commit(probe, outcomes(probe))
    assert [await claim_at(queue, {}, items=2) is not None for _ in range(3)] == [True] * 3


async def test_pauses_double_and_faults_of_one_moment_are_one(store: Store, clock: TimedStore) -> None:
    queue = Queue(store, SchedulerConfig(sweep_interval=0.02, refusal_backoff=0.3))
    assert await fail(queue, clock, "w", 4) == 0.6
    slow = Queue(store, SchedulerConfig(sweep_interval=5.0))
    assert [await slow.note_fault("v") for _ in range(9)] == [0.0] * 9


@pytest.mark.slow
async def test_a_broken_worker_takes_no_items_with_it(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.start_worker("well", "--parallel", "1")
    await cluster.start_worker("broken", "--refuse", "InternalError")
    items = [f"image {index}".encode() for index in range(300)]
    name = await cluster.client.create(items)

    async def is_aside() -> bool:
        return await cluster.store.call("HGET", "{zoofleet}:faults:broken", "until") is not None

    results = await cluster.client.results(name)
    assert [results[f"item-{index}"].classification.labels for index in range(300)] == [[label(i)] for i in items]
    for _ in range(20):  # work that comes later does not find it in turn either
        await cluster.client.results(await cluster.client.create(items[:20]))
        if await is_aside():
            break
        await asyncio.sleep(0.2)
    assert await is_aside()


async def send(
    queue: Queue, count: int = 2, worker: str = "w", *, tenant: str = "default", is_full: bool = False, cost: int = 1
) -> Lease | None:
    """Send a job in a single step that a worker would take at once; returns the lease where it got the job."""
    taken: list[Lease | None] = []
    queue.find_taker = lambda model, items: Taker(worker, worker, 4, is_full, cost, taken.append)
    spec = spec_of(resolve(vision_pb2.Task(model=MODEL))[0], tenant=tenant)
    items = [StagedItem(f"item-{index}", b"\x12data") for index in range(count)]
    job = await queue.publish(NewJob(uuid.uuid4().hex, spec, "", "", count, count), items)
    assert job == await queue.get(job.job_id)
    (lease,) = taken
    return lease


async def test_a_worker_gets_a_short_job_as_it_is_published(store: Store, queue: Queue) -> None:
    await register(store)
    lease = await send(queue)
    assert lease is not None
    assert [item.data for item in lease.items] == [b"\x12data"] * 2
    assert (await queue.get(lease.job_id)).state == jobs_pb2.Job.STATE_RUNNING
    assert await try_claim(queue) is None  # it waits in no lane
    assert await send(queue, 3) is None  # with these the worker would hold more than its window
    other = await claim(queue)
    for done in (lease, other):
        await queue.commit(done, outcomes(done))
        assert (await queue.get(done.job_id)).state == jobs_pb2.Job.STATE_SUCCEEDED


async def test_a_short_job_passes_nobody_in_the_lanes(store: Store, queue: Queue) -> None:
    await register(store)
    assert await send(queue, worker="gone") is None
    assert await send(queue) is None  # the first one waits
    assert len([lease for _ in range(3) if (lease := await try_claim(queue))]) == 2
    await store.run("drain", "w")
    assert await send(queue) is None


async def test_a_tenant_with_nothing_under_way_goes_before_a_flood_up_to_its_share(store: Store, queue: Queue) -> None:
    await register(store)
    await put(queue, 20, tenant="flood")
    flood = await claim(queue)
    assert not flood.is_ahead and await send(queue, tenant="flood", is_full=True) is None
    for _ in range(2):
        lease = await send(queue, tenant="small", is_full=True, cost=400_000)
        assert lease is not None and lease.is_ahead
        assert await send(queue, 3, tenant="other", is_full=True) is None  # the worker holds twice its window
        await queue.commit(lease, outcomes(lease))
    assert await send(queue, tenant="small", is_full=True) is None  # it has had more than the flood
