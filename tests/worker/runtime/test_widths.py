"""Sessions with a fixed number of threads follow the widths of the batches. A session here is its thread count."""

import contextlib
import threading
import time

from tests.support.waiting import until

from zoofleet.worker.runtime.device.widths import ByWidth


def used(sessions, *widths):
    """The sessions that concurrent batches get."""
    with contextlib.ExitStack() as stack:
        found = [stack.enter_context(sessions.use(width)) for width in widths]
        time.sleep(0.002)
    for thread in threading.enumerate():
        if thread.name == "widen":
            thread.join()
    return found


async def test_a_wide_session_serves_one_batch_at_a_time_and_none_that_is_narrower():
    sessions = ByWidth(int, 1)
    await until(lambda: used(sessions, 8) == [8])
    assert used(sessions, 1, 4, 16, 8) == [1, 1, 8, 1]
    await until(lambda: used(sessions, 4, 4) == [4, 4])


async def test_the_least_recently_used_of_four_wide_sessions_is_replaced():
    sessions = ByWidth(int, 1)
    for width in (32, 16, 8, 4, 2):
        await until(lambda width=width: used(sessions, width) == [width])
    assert used(sessions, *[32] * 5) == [16, 8, 4, 2, 1]


def test_no_copy_opens_without_memory_for_it():
    sessions = ByWidth(int, 1 << 50)
    assert [used(sessions, 8) for _ in range(10)] == [[1]] * 10


async def test_a_copy_that_cannot_open_costs_no_batch(caplog):
    sessions = ByWidth({1: 1}.__getitem__, 1)
    await until(lambda: used(sessions, 8) == [1] and "cannot open a session with 8 threads" in caplog.text)
    assert used(sessions, 8) == [1]
