"""The sizes of a job's last ranges."""

import pytest

from zoofleet.scheduler.queue.range_state import range_items


@pytest.mark.parametrize(("workers", "items"), [(4, 128), (400, 2000), (5000, 5000)])
def test_the_last_ranges_are_longer_in_a_larger_fleet(workers: int, items: int) -> None:
    assert range_items(done=10**9, left=100, workers=workers, rate=1000) == items


def test_a_small_job_still_uses_all_workers() -> None:
    assert range_items(done=0, left=8000, workers=400, rate=1000) == 10
