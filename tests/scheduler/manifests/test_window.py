"""Jobs from manifests step by step: what is in Redis of them, and who may add to them."""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.support.scheduler.background import running
from tests.support.scheduler.queue_steps import (
    LIMITS,
    MODEL,
    OTHER_MODEL,
    claim,
    commands,
    left_over,
    outcomes,
    put,
    read,
    spec_of,
    stored_bytes,
    try_claim,
)
from tests.support.scheduler.window_steps import WINDOW, begin, extend, items, run
from tests.support.waiting import until

from zoofleet._wire.kinds import resolve
from zoofleet._wire.status import from_status
from zoofleet.errors import AbortedError, CancelledError, DataLossError, InvalidMediaError, JobNotFoundError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.fleet.registry import Fleet
from zoofleet.scheduler.jobs.controls import Controls
from zoofleet.scheduler.manifests import expander, expansion
from zoofleet.scheduler.manifests.reader import ManifestReader
from zoofleet.scheduler.manifests.window import Window
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import Cause, NewJob, StagedItem
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2, vision_pb2


@pytest.fixture
def window(store: Store) -> Window:
    return Window(store, LIMITS)


async def held(store: Store, job_id: str) -> tuple[int, int]:
    """Items and ids that Redis has of a job."""
    return (
        await store.call("HLEN", keys.items(job_id)),
        await store.call("LLEN", keys.window(job_id)),
    )


async def test_a_job_gets_its_items_as_it_gets_on(queue: Queue, store: Store, window: Window) -> None:
    job_id = await begin(queue, MODEL, OTHER_MODEL)
    job = await queue.get(job_id)
    assert (job.expanding, job.items, job.finished) == (True, 0, False)
    taken = await extend(queue, window, job_id, items(0, 20), first=0)
    assert (taken.items, taken.room) == (WINDOW, 0)
    await run(queue, 2)  # of the first task alone: nothing is done yet
    assert (await extend(queue, window, job_id, items(8, 20), first=8)).items == 8
    await run(queue, 1)
    assert (await extend(queue, window, job_id, items(8, 20), first=8)).items == 12
    assert await held(store, job_id) == (8, 8)
    await run(queue, 3)
    assert (await extend(queue, window, job_id, items(12, 14), first=12, last=True)).items == 14
    assert await held(store, job_id) == (2, 2)
    await run(queue, 2, items=2)
    job = await queue.get(job_id)
    assert (job.state, job.items, job.results, job.committed) == (jobs_pb2.Job.STATE_SUCCEEDED, 14, 28, 28)
    assert Counter(result.item_id for result in await read(queue, job)) == {f"item-{i}": 2 for i in range(14)}
    await queue.delete(job_id)
    assert await stored_bytes(store) == 0
    assert await left_over(store) == {"bytes", "sequence", "token"}


async def test_a_slow_item_occupies_only_its_own_place_and_bytes(queue, store, window):
    job_id = await begin(queue)
    await extend(queue, window, job_id, items(0, WINDOW), first=0)
    slow = await claim(queue, 1)
    for first in range(WINDOW, 50, WINDOW - 1):
        await run(queue, 1, items=WINDOW)
        assert (await held(store, job_id))[0] == 1
        state = await extend(queue, window, job_id, items(first, first + WINDOW), first=first)
        assert (state.items, state.item_bytes) == (first + WINDOW - 1, WINDOW * len(b"data"))
    await queue.commit(slow, outcomes(slow))
    await extend(queue, window, job_id, [], first=50, last=True)
    assert await held(store, job_id) == (WINDOW - 1, WINDOW - 1)
    await run(queue, 1, items=WINDOW)
    results = await read(queue, await queue.get(job_id))
    assert sorted(result.item_id for result in results) == sorted(f"item-{index}" for index in range(50))
    await queue.delete(job_id)
    assert await stored_bytes(store) == 0


async def test_a_page_is_taken_once(queue: Queue, window: Window) -> None:
    job_id = await begin(queue)
    await extend(queue, window, job_id, items(0, 4), first=0)
    for first in (0, 3, 5):
        with pytest.raises(AbortedError):
            await extend(queue, window, job_id, items(first, first + 4), first=first)
    assert (await queue.get(job_id)).items == 4


async def test_a_job_does_not_end_while_items_may_come(queue: Queue, window: Window) -> None:
    job_id = await begin(queue)
    await extend(queue, window, job_id, items(0, 4), first=0)
    await run(queue, 1)
    assert not (await queue.get(job_id)).finished
    assert await try_claim(queue) is None
    await extend(queue, window, job_id, [], first=4, last=True)
    job = await queue.get(job_id)
    assert (job.state, job.expanding) == (jobs_pb2.Job.STATE_SUCCEEDED, False)


async def test_the_end_does_not_count_before_its_last_item_fits(queue: Queue, window: Window) -> None:
    job_id = await begin(queue)
    await extend(queue, window, job_id, items(0, 9), first=0, last=True)
    await run(queue, 2)
    assert not (await queue.get(job_id)).finished
    await extend(queue, window, job_id, items(8, 9), first=8, last=True)
    await run(queue, 1)
    assert (await queue.get(job_id)).items == 9


async def test_errors_of_the_manifest_are_results_with_their_ids(queue: Queue, store: Store, window: Window) -> None:
    job_id = await begin(queue, MODEL, OTHER_MODEL)
    await extend(queue, window, job_id, items(0, 8, bad=range(8)), first=0)
    await extend(queue, window, job_id, items(8, 10, bad=[8]), first=8, last=True)
    assert await held(store, job_id) == (1, 2)
    await run(queue, 2)
    job = await queue.get(job_id)
    assert (job.state, job.committed, job.errors) == (jobs_pb2.Job.STATE_SUCCEEDED, 20, 18)
    errors = [result for result in await read(queue, job) if result.HasField("error")]
    assert sorted(result.item_id for result in errors) == sorted(2 * [f"item-{index}" for index in range(9)])
    assert {type(from_status(result.error)) for result in errors} == {InvalidMediaError}


async def test_what_a_cancelled_job_lacks_has_the_right_ids(queue: Queue, store: Store, window: Window) -> None:
    job_id = await begin(queue, MODEL, OTHER_MODEL)
    await extend(queue, window, job_id, items(0, 8), first=0)
    await run(queue, 3)
    await extend(queue, window, job_id, items(8, 12), first=8)
    await queue.cancel(job_id)
    job = await queue.get(job_id)
    assert (job.items, job.committed, job.errors, job.expanding) == (12, 24, 12, False)
    missing, end = await queue.read_missing(job, 0)
    results = [vision_pb2.Result.FromString(row.data) for row in missing]
    assert end is None
    assert [result.item_id for result in results] == [
        *(f"item-{index}" for index in range(4, 8)),
        *(f"item-{index}" for index in range(8, 12) for _ in range(2)),
    ]
    assert {type(from_status(result.error)) for result in results} == {CancelledError}
    with pytest.raises(JobNotFoundError):
        await extend(queue, window, job_id, items(12, 14), first=12)
    await queue.delete(job_id)
    assert await stored_bytes(store) == 0
    assert await left_over(store) == {"bytes", "sequence", "token"}


async def test_a_job_that_is_cancelled_before_its_first_item_leaves_nothing(queue: Queue, store: Store) -> None:
    job_id = await begin(queue, request_id=str(uuid.uuid4()))
    await queue.cancel(job_id)
    await queue.delete(job_id)
    assert await left_over(store) == {"bytes", "sequence"}


async def test_what_comes_back_after_the_window_has_moved_keeps_its_ids(queue: Queue, window: Window) -> None:
    job_id = await begin(queue)
    await extend(queue, window, job_id, items(0, 8), first=0)
    await run(queue, 1)
    lease = await claim(queue)
    await extend(queue, window, job_id, items(8, 12), first=8)
    await queue.release(lease, Cause.INNOCENT)
    assert [item.item_id for item in (await claim(queue)).items] == [f"item-{index}" for index in range(4, 8)]
    assert [item.item_id for item in (await claim(queue)).items] == [f"item-{index}" for index in range(8, 12)]


async def test_coming_in_pages_costs_no_more_entries_and_keeps_the_order(
    queue: Queue, store: Store, window: Window
) -> None:
    job_id = await begin(queue)
    for first in range(8):
        await extend(queue, window, job_id, items(first, first + 1), first=first)
    assert await store.call("SCARD", f"{keys.job(job_id)}:entries") == 1
    assert [item.index for item in (await claim(queue, 8)).items] == list(range(8))


async def test_tenants_take_turns_whatever_jobs_come_from(queue: Queue, store: Store, window: Window) -> None:
    job_id = await begin(queue, tenant="a")
    await put(queue, 40, tenant="b")
    served = []
    for first in range(0, 24, 4):
        await extend(queue, window, job_id, items(first, first + 4), first=first)
        served += [lease.tenant for lease in await run(queue, 2)]
    assert served.count("a") == served.count("b") == 6


async def test_a_step_costs_the_same_however_many_items_are_done(queue: Queue, store: Store, window: Window) -> None:
    job_id = await begin(queue)
    costs = []
    for first in range(0, 48, 4):
        await extend(queue, window, job_id, items(first, first + 4), first=first)
        await store.call("CONFIG", "RESETSTAT")
        await run(queue, 1)
        await extend(queue, window, job_id, [], first=first + 4)
        costs.append(await commands(store))
    assert max(costs[2:]) <= costs[1]


async def test_bytes_bound_what_is_taken(queue: Queue, store: Store, window: Window) -> None:
    job_id = await begin(queue)
    large = [StagedItem(f"item-{index}", b"x" * 3000) for index in range(5)]
    state = await extend(queue, window, job_id, large, first=0)
    assert (state.items, state.alone, state.full is not None) == (3, False, True)
    assert await stored_bytes(store) == 3 * (3000 + 6)
    await run(queue, 1)
    state = await extend(queue, window, job_id, large[3:], first=3, last=True)
    assert (state.items, state.full) == (5, None)


@pytest.mark.parametrize("lost", ["window", "done"])
async def test_a_job_of_which_something_is_lost_takes_no_more(
    queue: Queue, store: Store, window: Window, lost: str
) -> None:
    job_id = await begin(queue)
    await extend(queue, window, job_id, items(0, 8), first=0)
    await run(queue, 1)
    await extend(queue, window, job_id, items(8, 10), first=8)
    await store.call("DEL", f"{keys.job(job_id)}:{lost}")
    with pytest.raises(DataLossError):
        await extend(queue, window, job_id, items(10, 12), first=10)


async def test_one_scheduler_reads_a_manifest_until_its_hold_lapses(queue: Queue, window: Window) -> None:
    job_id = await begin(queue)
    assert await window.share("a", 60, ()) == {job_id}
    assert await window.share("b", 60, ()) == set()
    assert await window.share("a", 0.001, {job_id}) == {job_id}
    await asyncio.sleep(0.01)
    assert await window.share("b", 60, ()) == {job_id}
    assert await window.share("a", 60, {job_id}) == set()
    await queue.cancel(job_id)
    assert await window.share("b", 60, {job_id}) == set()


async def test_the_same_request_makes_one_job(queue: Queue, window: Window) -> None:
    request_id = str(uuid.uuid4())
    job_id = await begin(queue, request_id=request_id)
    assert await begin(queue, request_id=request_id) == job_id


async def test_a_job_that_nobody_knows_to_expand_is_found_again(queue: Queue, store: Store, window: Window) -> None:
    job_id = await begin(queue)
    await extend(queue, window, job_id, items(0, 8), first=0)
    await run(queue, 1)
    await extend(queue, window, job_id, [], first=8)
    lanes = [
        key for key in await left_over(store) if key.partition(":")[0] in {"expanding", "lane", "heads", "waiting"}
    ]
    await store.call("DEL", *(f"{keys.ROOT}:{key}" for key in lanes))
    while (await store.run("repair", 100))[0]:
        pass
    assert await window.share("a", 60, ()) == {job_id}
    assert [item.item_id for item in (await claim(queue, 8)).items] == [f"item-{index}" for index in range(4, 8)]


async def test_a_manifest_is_not_read_anew_for_each_attempt_at_a_full_redis(
    store: Store, config: SchedulerConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    readers = []

    class Reader(ManifestReader):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            readers.append(self)

    monkeypatch.setattr(expansion, "ManifestReader", Reader)
    config = replace(config, manifest_window=4, uri_prefixes=(tmp_path.as_uri(),))
    (tmp_path / "list.txt").write_text("".join(f"{tmp_path.as_uri()}/{index}.png\n" for index in range(20)))
    queue = Queue(store, config)
    spec = spec_of(resolve(vision_pb2.Task(model=MODEL))[0], manifest_uri=f"{tmp_path.as_uri()}/list.txt")
    job_id = (await queue.publish(NewJob(uuid.uuid4().hex, spec, "", "", None, 0))).job_id

    async def has_items(count: int) -> bool:
        return (await queue.get(job_id)).items == count

    async with running(expander.Expander(queue, Fleet(store, config), store, config).run(), store.listen()):
        await until(lambda: has_items(4))
        lease = await claim(queue)
        await queue.commit(lease, outcomes(lease))
        await store.call("CONFIG", "SET", "maxmemory", 1)
        try:
            await asyncio.sleep(0.5)  # several attempts
        finally:
            await store.call("CONFIG", "SET", "maxmemory", 0)
        await until(lambda: has_items(8))
    assert len(readers) == 1


async def test_finished_jobs_make_room_for_the_items_of_a_manifest(store: Store) -> None:
    config = replace(LIMITS, evict_finished="own")
    queue = Queue(store, config)
    old = await put(queue, 2)
    lease = await claim(queue)
    await queue.commit(lease, outcomes(lease, text="x" * 4750))  # less than the limit, and more than a window may fill
    job_id = await begin(queue)
    state = await extend(queue, Window(store, config), job_id, items(0, 4), first=0)
    assert state.full is None
    with pytest.raises(JobNotFoundError):
        await queue.get(old)
    state = await extend(queue, Window(store, config), job_id, items(state.items, 4), first=state.items, last=True)
    await run(queue, 1)
    assert (await queue.get(job_id)).finished


async def test_two_manifests_do_not_wait_for_each_others_room_for_ever(store: Store) -> None:
    queue, window = Queue(store, LIMITS), Window(store, LIMITS)
    jobs = [await begin(queue), await begin(queue)]
    large = [StagedItem("item-2", b"x" * 500)]
    for job_id in jobs:
        await extend(queue, window, job_id, items(0, 2), first=0)
        lease = await claim(queue, 2)
        await queue.commit(lease, outcomes(lease, text="x" * 2300))
    other = await put(queue, 1)
    assert not (await extend(queue, window, jobs[0], large, first=2)).alone, "another job may end"
    await Controls(store).pause(other)
    assert not (await extend(queue, window, jobs[0], large, first=2)).alone, "it may go on"
    await queue.cancel(other)
    await queue.delete(other)
    state = await extend(queue, window, jobs[0], large, first=2)
    assert state.full is not None and state.alone
    await queue.fail(jobs[0], state.full)
    assert not (await extend(queue, window, jobs[1], large, first=2)).alone, "the other one will expire"
