"""Items that a tenant has running and queued, and finished jobs that make room, step by step on a real Redis."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.support.scheduler.queue_steps import (
    LIMITS,
    MODEL,
    OTHER_MODEL,
    claim,
    left_over,
    outcomes,
    put,
    register,
    stored_bytes,
    try_claim,
)
from tests.support.scheduler.timed_store import TimedStore

from zoofleet.errors import InvalidMediaError, JobNotFoundError, ResourceExhaustedError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import Cause, ReadyResult
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2

EMPTY = {"bytes", "sequence", "token"}


async def test_a_tenant_has_no_more_items_leased_than_it_may(store: Store) -> None:
    await register(store, "other")
    queue = Queue(store, SchedulerConfig(max_tenant_running=6))
    job_id = await put(queue, 12, MODEL, OTHER_MODEL, ttl=0.05)
    first, second = await claim(queue), await claim(queue, worker="other")
    assert (len(first.items), len(second.items)) == (4, 2)
    assert await try_claim(queue) is None
    other = await put(queue, 1, tenant="small")  # others go on
    assert (await claim(queue)).job_id == other
    await put(queue, 4)  # what comes to a tenant that is held back does not set it free
    assert await try_claim(queue) is None
    await queue.commit(first, outcomes(first, 3))
    assert len((await claim(queue)).items) == 3
    assert await try_claim(queue) is None
    await queue.release(second, Cause.INNOCENT)
    assert len((await claim(queue)).items) == 2
    await queue.cancel(job_id)
    assert len((await claim(queue)).items) == 4


@pytest.mark.slow
async def test_all_of_it_runs_under_a_limit_and_nothing_is_left(store: Store, clock: TimedStore) -> None:
    queue = Queue(store, SchedulerConfig(max_tenant_running=3, retry_backoff=0.01))
    jobs = [await put(queue, 10, MODEL, OTHER_MODEL, max_item_retries=1, ttl=2) for _ in range(2)]
    while not all([(await queue.get(job_id)).finished for job_id in jobs]):
        lease = await try_claim(queue)
        await queue.reap()
        if lease is None:
            await clock.advance(10)
            continue
        assert len(lease.items) <= 3
        waits = ReadyResult(lease.items[0].index, True, b"", retry_after=0.0)
        final = await queue.retry(lease, [waits, *outcomes(lease)[1:]])
        if final:
            await queue.commit(lease, final)
    await clock.advance(2100)
    await queue.reap()
    assert await left_over(store) == EMPTY


@pytest.mark.usefixtures("clock")
async def test_a_count_of_leases_that_were_lost_is_put_right(store: Store) -> None:
    queue = Queue(store, SchedulerConfig(max_tenant_running=4))
    await put(queue, 12)
    lease = await claim(queue)
    assert await try_claim(queue) is None
    for name in ("leases", f"lease:{lease.token}"):
        await store.call("DEL", f"{keys.ROOT}:{name}")
    await queue.reap()
    assert len((await claim(queue)).items) == 4


async def test_a_tenants_queued_items_are_limited(store: Store) -> None:
    queue = Queue(store, SchedulerConfig(max_tenant_items=10))
    job_id = await put(queue, 7)
    with pytest.raises(
        ResourceExhaustedError, match=r"'default' has 7 items .* this job has 4; .* 10 in total"
    ) as caught:
        await put(queue, 4)
    assert caught.value.retry_after
    await put(queue, 4, tenant="other")
    await queue.check_tenant("default")
    await put(queue, 3)
    with pytest.raises(ResourceExhaustedError, match="10 items"):
        await queue.check_tenant("default")  # before the items of a further job are sent
    await queue.cancel(job_id)
    await put(queue, 7)


async def finished(queue: Queue, size: int, ttl: float, tenant: str = "default") -> str:
    """A finished job whose one result has so many bytes."""
    job_id = await put(queue, 1, tenant=tenant, ttl=ttl)
    lease = await claim(queue)
    assert lease.job_id == job_id
    await queue.commit(lease, [ReadyResult(0, False, bytes(size))])
    return job_id


async def there(queue: Queue, job_id: str) -> bool:
    try:
        await queue.get(job_id)
    except JobNotFoundError:
        return False
    return True


async def test_finished_jobs_stay_unless_the_operator_says_otherwise(store: Store) -> None:
    queue = Queue(store, SchedulerConfig(max_tenant_bytes=3000))
    job_id = await finished(queue, 2000, ttl=60)
    with pytest.raises(ResourceExhaustedError):
        await put(queue, 1, data=bytes(2000))
    assert await there(queue, job_id)


async def test_those_that_expire_first_make_room_for_their_own_tenant(store: Store) -> None:
    queue = Queue(store, SchedulerConfig(max_tenant_bytes=5000, max_stored_bytes=9000, evict_finished="own"))
    late, early, middle = [await finished(queue, 1400, ttl) for ttl in (90, 30, 60)]
    running = await put(queue, 1)
    await claim(queue)
    other = await finished(queue, 4000, ttl=1, tenant="other")
    await put(queue, 1, data=bytes(2000))
    assert [await there(queue, job_id) for job_id in (late, early, middle, running, other)] == [
        True,
        False,
        True,
        True,
        True,
    ]
    with pytest.raises(ResourceExhaustedError):  # for what could never fit
        await put(queue, 1, data=bytes(6000))


async def test_others_make_room_only_where_the_store_is_full_and_all_may_go(store: Store) -> None:
    queue = Queue(store, SchedulerConfig(max_tenant_bytes=5000, max_stored_bytes=6000, evict_finished="own"))
    other = await finished(queue, 4000, ttl=30, tenant="other")
    with pytest.raises(ResourceExhaustedError):
        await put(queue, 1, data=bytes(3000))
    assert await there(queue, other)
    queue = Queue(store, SchedulerConfig(max_tenant_bytes=5000, max_stored_bytes=6000, evict_finished="all"))
    await put(queue, 1, data=bytes(3000))
    assert not await there(queue, other)


async def test_results_have_room_made_for_them(store: Store) -> None:
    queue = Queue(store, SchedulerConfig(max_tenant_bytes=3000, evict_finished="own"))
    old = await finished(queue, 2000, ttl=60)
    new = await finished(queue, 2000, ttl=60)
    assert (await queue.get(new)).state == jobs_pb2.Job.STATE_SUCCEEDED
    assert await there(queue, old)  # a finished job takes no room from anybody
    job_id = await put(queue, 2)
    lease = await claim(queue)
    await queue.commit(lease, [ReadyResult(0, False, bytes(500))])
    assert not (await queue.get(job_id)).finished
    assert [await there(queue, each) for each in (old, new)] == [False, True]
    await queue.commit(lease, [ReadyResult(1, False, bytes(4000))])
    assert await there(queue, job_id)
    await queue.fail(job_id, InvalidMediaError("over"))
    assert await stored_bytes(store) > 0


@pytest.mark.usefixtures("clock")
async def test_counts_that_an_earlier_version_has_left_keep_nobody_out(store: Store) -> None:
    """Its scripts end jobs and take leases back without counting their items down."""
    queue = Queue(store, replace(LIMITS, max_tenant_items=10, max_tenant_running=4))
    await put(queue, 5)
    await claim(queue, 1)
    await store.call("HINCRBY", keys.QUEUED, "default", 5)
    await store.call("HINCRBY", f"{keys.ROOT}:running", "default", 3)
    await queue.check_tenant("default")
    await store.call("HINCRBY", keys.QUEUED, "default", 4)
    await put(queue, 5)
    with pytest.raises(ResourceExhaustedError, match="10 items in its unfinished jobs"):
        await queue.check_tenant("default")
    assert await try_claim(queue) is None
    await queue.reap()
    assert len((await claim(queue)).items) == 3
