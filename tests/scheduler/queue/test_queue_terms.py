"""Deadlines, error budgets and retries of jobs, step by step on a real Redis."""

from __future__ import annotations

import asyncio
import time

import pytest
from benchmarks.harness.slow_server import Site, serving
from google.protobuf.timestamp_pb2 import Timestamp
from tests.support.scheduler.queue_steps import (
    MODEL,
    OTHER_MODEL,
    claim,
    left_over,
    outcomes,
    put,
    read,
    try_claim,
)
from tests.support.scheduler.timed_store import TimedStore

from zoofleet import errors
from zoofleet._inputs.retries import retry_after
from zoofleet._storage.storage import Storage
from zoofleet._wire.status import error_result, from_status
from zoofleet.errors import InvalidArgumentError, LeaseLostError, ZoofleetError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.dispatch.task_stream import Chunk
from zoofleet.scheduler.jobs.controls import Controls
from zoofleet.scheduler.queue.job_policy import set_terms
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import Cause, JobRecord, Lease
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2, vision_pb2

EMPTY = {"bytes", "sequence", "token"}
AWAY = errors.UnavailableError("the server of the file is away")


@pytest.fixture
def queue(store: Store) -> Queue:
    return Queue(store, SchedulerConfig(retry_backoff=0.04))


async def answer(queue: Queue, lease: Lease, error: ZoofleetError | None, count: int | None = None) -> None:
    """Answer the first items of a chunk as a worker does, with an error where one is given."""
    chunk = Chunk(lease)
    for item in lease.items[:count]:
        result = vision_pb2.Result(model=MODEL) if error is None else error_result("", MODEL, error)
        chunk.settle(item, result)
    if final := await queue.retry(lease, chunk.ready):
        await queue.commit(lease, final)


async def sweep_until_claimed(queue: Queue, items: int = 4, clock: TimedStore | None = None) -> Lease:
    for _ in range(500):
        if lease := await try_claim(queue, items):
            return lease
        await (clock.advance(10) if clock else asyncio.sleep(0.01))
        await queue.reap()
    raise AssertionError("there is nothing to claim")


def error_of(job: JobRecord) -> ZoofleetError:
    assert job.error is not None
    return from_status(job.error)


async def test_a_job_is_made_with_a_deadline(queue: Queue, store: Store, clock: TimedStore) -> None:
    deadline = Timestamp()
    deadline.FromMilliseconds(round((time.time() + 10) * 1000))
    job_id = await put(queue, 4, deadline=deadline)
    assert (await queue.get(job_id)).spec.deadline == deadline
    await clock.advance(40_000)
    assert await try_claim(queue) is None
    assert isinstance(error_of(await queue.get(job_id)), errors.DeadlineExceededError)


async def test_a_job_whose_deadline_has_passed_ends_at_once(queue: Queue) -> None:
    job = await queue.get(await put(queue, 4, deadline=Timestamp(seconds=-5)))
    assert (job.state, job.errors) == (jobs_pb2.Job.STATE_FAILED, 4)


async def test_a_job_with_more_errors_than_its_share_ends(queue: Queue, store: Store, clock: TimedStore) -> None:
    job_id = await put(queue, 10, MODEL, OTHER_MODEL, max_error_share=0.2, ttl=0.05)
    first, running = await claim(queue), await claim(queue)
    await answer(queue, first, errors.InvalidMediaError("no picture"))
    assert not (await queue.get(job_id)).finished  # 4 of 20 are not more than a fifth
    await answer(queue, running, errors.InvalidMediaError("half a picture"), 1)
    job = await queue.get(job_id)
    assert job.state == jobs_pb2.Job.STATE_FAILED
    assert str(error_of(job)) == (
        "5 of 20 results are errors, which is more than max_error_share = 0.2 allows; the latest: half a picture"
    )
    assert (job.committed, job.errors, len(await read(queue, job))) == (20, 20, 5)
    with pytest.raises(LeaseLostError):
        await queue.commit(running, outcomes(running))
    await clock.advance(100)
    await queue.reap()
    assert await left_over(store) == EMPTY


async def test_the_last_result_may_be_the_error_too_many(queue: Queue) -> None:
    job_id = await put(queue, 4, max_error_share=0.0)
    lease = await claim(queue)
    await answer(queue, lease, None, 3)
    await queue.release(lease, Cause.INNOCENT)
    await answer(queue, await claim(queue), errors.InvalidMediaError("x" * 5000))
    job = await queue.get(job_id)
    assert (job.state, job.committed, job.errors) == (jobs_pb2.Job.STATE_FAILED, 4, 1)
    assert str(error_of(job)).endswith("x" * 1000)


async def test_a_share_that_binary_fractions_miss_is_met(queue: Queue) -> None:
    job_id = await put(queue, 100, max_error_share=0.29)  # 0.29 * 100 < 29
    await answer(queue, await claim(queue, 29), errors.InvalidMediaError("bad"))
    assert not (await queue.get(job_id)).finished


async def test_items_that_failed_on_the_way_in_count(queue: Queue) -> None:
    job = await queue.get(await put(queue, 4, MODEL, OTHER_MODEL, failed=[0, 3], max_error_share=0.4))
    assert (job.state, job.committed, job.errors) == (jobs_pb2.Job.STATE_FAILED, 8, 8)
    assert str(error_of(job)).endswith("the latest: too large")


async def test_items_whose_data_are_lost_count(queue: Queue, store: Store) -> None:
    job_id = await put(queue, 4, max_error_share=0.3)
    await store.call("DEL", keys.items(job_id))
    assert await try_claim(queue) is None
    job = await queue.get(job_id)
    assert (job.state, job.committed, job.errors) == (jobs_pb2.Job.STATE_FAILED, 4, 4)
    assert "Redis has lost this item" in str(error_of(job))


async def test_a_few_early_errors_do_not_end_a_job_whose_items_are_being_listed(queue: Queue, store: Store) -> None:
    job_id = await put(queue, 100, max_error_share=0.05)
    await store.call("HSET", keys.job(job_id), "expanding", 1)
    await answer(queue, await claim(queue, 50), errors.InvalidMediaError("bad"))
    assert not (await queue.get(job_id)).finished
    await answer(queue, await claim(queue, 1), errors.InvalidMediaError("bad"))
    assert (await queue.get(job_id)).state == jobs_pb2.Job.STATE_FAILED


async def test_an_item_whose_error_may_pass_runs_again_and_blocks_nobody(
    queue: Queue, store: Store, clock: TimedStore
) -> None:
    job_id = await put(queue, 8, max_item_retries=2, ttl=0.05)
    lease = await claim(queue)
    await answer(queue, lease, AWAY, 1)
    assert (await queue.get(job_id)).committed == 0
    await queue.commit(lease, outcomes(lease))  # one late result for the item that waits is as good as another
    job = await queue.get(job_id)
    assert (job.committed, job.errors) == (4, 0)
    lease = await claim(queue)
    await answer(queue, lease, AWAY)
    assert await try_claim(queue) is None
    with pytest.raises(LeaseLostError):  # it ended with the last item that it had
        await queue.commit(lease, outcomes(lease))
    again = await sweep_until_claimed(queue, clock=clock)
    assert [item.index for item in again.items] == [4, 5, 6, 7]  # as neighbours, in one chunk
    await answer(queue, again, None)
    job = await queue.get(job_id)
    assert (job.state, job.committed, job.errors) == (jobs_pb2.Job.STATE_SUCCEEDED, 8, 0)
    await clock.advance(100)
    await queue.reap()
    assert await left_over(store) == EMPTY


async def test_only_the_last_error_becomes_the_result(queue: Queue) -> None:
    job_id = await put(queue, 1, max_item_retries=2)
    for attempt in range(3):
        assert not (await queue.get(job_id)).finished
        await answer(queue, await sweep_until_claimed(queue), errors.UnavailableError(f"away {attempt}"))
    job = await queue.get(job_id)
    (result,) = await read(queue, job)
    assert (result.error.message, job.state, job.errors) == ("away 2", jobs_pb2.Job.STATE_SUCCEEDED, 1)


async def test_waiting_for_a_throttling_server_is_no_retry(queue: Queue) -> None:
    job_id = await put(queue, 1, max_item_retries=0)
    for _ in range(5):
        await answer(queue, await sweep_until_claimed(queue), errors.ThrottledError("HTTP status 429", 0.01))
    await answer(queue, await sweep_until_claimed(queue), None)
    job = await queue.get(job_id)
    assert (job.finished, job.errors) == (True, 0)


async def test_an_item_waits_as_long_as_retry_after_says(queue: Queue) -> None:
    site = Site()
    site.answer = lambda _: b"HTTP/1.1 429 Too Many Requests\r\nRetry-After: 15\r\nContent-Length: 0\r\n\r\n"
    with serving(site), pytest.raises(errors.ThrottledError) as raised:
        Storage([site.url]).read(f"{site.url}/a.jpg", 4)
    job_id = await put(queue, 1, max_item_retries=0)
    lease, before = await claim(queue), time.time()
    await answer(queue, lease, raised.value)
    (due,) = await queue._store.call_many([("ZSCORE", f"{keys.ROOT}:postponed", job_id)])
    assert before + 14.99 <= float(due) / 1000 <= time.time() + 15
    assert (await queue.get(job_id)).errors == 0


async def test_a_wait_beyond_the_load_timeout_fails_the_item_unless_a_scheduler_asks_for_it(queue: Queue) -> None:
    job_id = await put(queue, 2, max_item_retries=3)
    await answer(queue, await claim(queue, 1), errors.ThrottledError("HTTP status 503; retry in 3600 s", 3600))
    await answer(queue, await claim(queue, 1), errors.DeferredError("left to another worker", 3600))
    job = await queue.get(job_id)
    (result,) = await read(queue, job)
    assert (result.error.message, job.finished, job.server_wait) == ("HTTP status 503; retry in 3600 s", False, "")


async def test_a_job_names_the_server_until_the_longest_wait_ends(queue: Queue, clock: TimedStore) -> None:
    job_id = await put(queue, 3)
    for error in (errors.ThrottledError("slow.example", 200), errors.ThrottledError("quick.example", 100), None):
        await answer(queue, await claim(queue, 1), error)
    for reason in ("slow.example", ""):
        await clock.advance(100_500)
        await queue.reap()
        assert (await queue.get(job_id)).server_wait == reason


async def test_a_server_that_always_throttles_does_not_stall_a_job(queue: Queue) -> None:
    object.__setattr__(queue._config, "load_timeout", 0.05)
    job_id = await put(queue, 1, max_item_retries=0)
    while not (await queue.get(job_id)).finished:
        await answer(queue, await sweep_until_claimed(queue), errors.ThrottledError("HTTP status 429", 0.01))
    (result,) = await read(queue, await queue.get(job_id))
    assert result.error.message == "HTTP status 429"


async def test_a_retry_whose_answer_was_lost_counts_once(queue: Queue) -> None:
    await put(queue, 2, max_item_retries=1)
    lease = await claim(queue)
    for _ in range(3):
        await answer(queue, lease, AWAY, 1)
    await queue.commit(lease, outcomes(lease)[1:])
    again = await sweep_until_claimed(queue)
    assert [item.index for item in again.items] == [0]


async def test_an_item_that_waits_is_not_in_a_chunk_that_comes_back(queue: Queue, clock: TimedStore) -> None:
    await put(queue, 4, max_item_retries=1)
    lease = await claim(queue)
    await answer(queue, lease, errors.ResourceExhaustedError("no memory just now", retry_after=0.3), 2)
    await queue.release(lease, Cause.INNOCENT)
    assert [item.index for item in (await claim(queue)).items] == [2, 3]
    await clock.advance(290)  # past the backoff, but not the error's own delay
    await queue.reap()
    assert await try_claim(queue) is None
    await clock.advance(20)
    await queue.reap()
    assert [item.index for item in (await claim(queue)).items] == [0, 1]


async def test_an_item_that_runs_again_elsewhere_is_not_the_first_chunks_any_more(queue: Queue) -> None:
    await put(queue, 2, max_item_retries=1)
    lease = await claim(queue)
    await answer(queue, lease, AWAY, 1)
    again = await sweep_until_claimed(queue)
    assert [item.index for item in again.items] == [0]
    await queue.release(lease, Cause.FAULT)
    left = await claim(queue)
    assert (left.items[0].index, left.attempts) == (1, 1)
    assert await try_claim(queue) is None  # nor does it run twice
    await queue.release(again, Cause.INNOCENT)
    assert (await claim(queue)).attempts == 0


async def test_what_waits_for_its_retry_stays_where_the_job_is_paused_and_goes_with_it(
    queue: Queue, store: Store, clock: TimedStore
) -> None:
    controls = Controls(store)
    job_id = await put(queue, 4, max_item_retries=5, ttl=0.05)
    await answer(queue, await claim(queue), AWAY)
    await controls.pause(job_id)
    await clock.advance(100)
    await queue.reap()
    assert await try_claim(queue) is None
    await controls.resume(job_id)
    await answer(queue, await claim(queue), AWAY)
    await queue.cancel(job_id)
    await clock.advance(100)
    await queue.reap()
    assert await left_over(store) == EMPTY


@pytest.mark.slow
async def test_items_that_wait_come_back_a_thousand_at_a_time(queue: Queue, store: Store, clock: TimedStore) -> None:
    job_id = await put(queue, 2400, max_item_retries=1)
    while (lease := await try_claim(queue, 256)) is not None:
        odd = [item for item in lease.items if item.index % 2]
        chunk = Chunk(lease)
        for item in lease.items:
            chunk.settle(item, error_result("", MODEL, AWAY) if item in odd else vision_pb2.Result())
        await queue.commit(lease, await queue.retry(lease, chunk.ready))
    await clock.advance(100)
    assert (await queue.reap()).more
    assert not (await queue.reap()).more  # the job has as many entries as it may
    assert await store.call("SCARD", f"{keys.job(job_id)}:entries") == 1000
    while not (await queue.get(job_id)).finished:
        await answer(queue, await sweep_until_claimed(queue, 256, clock=clock), None)
    assert (await queue.get(job_id)).errors == 0


@pytest.mark.parametrize(
    ("error", "seconds"),
    [
        (errors.UnavailableError("away"), 0.0),
        (errors.WeightsUnavailableError("away"), 0.0),
        (errors.ThrottledError("HTTP status 429", 15.0), 15.0),
        (errors.ResourceExhaustedError("no memory", retry_after=1.5), 1.5),
        (errors.ResourceExhaustedError("too large for any worker"), None),
        (errors.ItemTooLargeError("too large"), None),
        (errors.InvalidMediaError("no picture"), None),
        (errors.NotFoundError("no file"), None),
        (errors.PermissionDeniedError("outside"), None),
        (errors.InternalError("a fault"), None),
        (errors.DeadlineExceededError("late"), None),
        (errors.CancelledError("dropped"), None),
    ],
)
def test_which_errors_may_pass(error: ZoofleetError, seconds: float | None) -> None:
    assert retry_after(error_result("", MODEL, error)) == seconds


@pytest.mark.parametrize(
    ("job", "message"),
    [
        (jobs_pb2.Job(max_error_share=1.01), "max_error_share is 1.01; accepted: 0 to 1"),
        (jobs_pb2.Job(max_error_share=-0.5), "max_error_share is -0.5"),
        (jobs_pb2.Job(max_error_share=float("nan")), "max_error_share is nan"),
        (jobs_pb2.Job(max_item_retries=101), "max_item_retries is 101; accepted: 0 to 100"),
        (jobs_pb2.Job(deadline=Timestamp(nanos=10**9)), "deadline is 0 s and 1000000000 ns"),
    ],
)
def test_terms_out_of_range_are_refused(job: jobs_pb2.Job, message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        set_terms(jobs_pb2.Job(), job)


@pytest.mark.parametrize(("asked", "retries"), [(None, 3), (0, 0)])
async def test_a_job_has_the_servers_retries_unless_it_asks_for_others(
    queue: Queue, asked: int | None, retries: int
) -> None:
    spec = jobs_pb2.Job()
    set_terms(spec, jobs_pb2.Job(max_item_retries=asked))
    # Else a request that is sent again to a scheduler with another default would be a different one.
    assert spec == jobs_pb2.Job(max_item_retries=asked)
    job_id = await put(queue, 1, max_item_retries=asked)
    for _ in range(retries + 1):
        assert not (await queue.get(job_id)).finished
        await answer(queue, await sweep_until_claimed(queue), AWAY)
    assert (await queue.get(job_id)).finished
