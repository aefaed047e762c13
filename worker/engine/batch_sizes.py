"""Tunes batch sizes: a batch grows while that raises throughput and it fits into the device's memory."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from zoofleet.worker.engine.fair_queue import Group
from zoofleet.worker.runtime.runners.plan import Plan

__all__ = ["BatchSizes"]

_GAIN: Final = 1.05
"""Minimum throughput ratio for keeping a larger batch size. Larger batches also increase latency."""

_LONG_SECONDS: Final = 0.5
"""Batch duration in seconds above which each doubling must raise throughput. Shorter batches get two doublings."""

_SHORT_SECONDS: Final = 0.02
"""Batch duration in seconds below which the size always grows, because per-batch host overhead then matters."""

_LARGE_BATCH_ITEMS: Final = 16
"""Batch size from which `_LONG_SECONDS` is divided by 10, because still larger batches gain little and delay calls."""

_TRIALS: Final = 4
"""Full batches to time at a size before evaluating it."""

_TUNED_LANES: Final = 2
"""The durations above are device time with up to this many lanes. More lanes must not make each batch longer."""

_RETRY_BATCHES: Final = 256
"""Full batches after which the search restarts, because other load on the machine may have skewed the timings."""

_FIRST_PAUSE: Final = 16
"""Batches for which a first out-of-memory error caps the batch size. The number doubles while the error recurs."""
_MAX_PAUSE: Final = 4096
"""Maximum batches for which an out-of-memory error caps the batch size."""

_GROUPS: Final = 1024
"""Maximum groups whose batch sizes are cached. Images of mixed sizes create many groups."""


@dataclass(frozen=True, slots=True)
class _Rates:
    """The minimum, median and maximum items per second in the trials of one batch size."""

    least: float
    usual: float
    most: float

    def may_beat(self, smaller: _Rates) -> bool:
        """Return whether this size may be faster than a smaller one. On a CPU, cache misses can make it slower."""
        return self.most > smaller.least * _GAIN and self.usual * _GAIN > smaller.usual


@dataclass(slots=True)
class _Size:
    """The state of one group's batch size search.

    Attributes:
        most: the current batch size.
        count: the number of full batches that have run at this size.
        seconds: the durations of those batches, except the warm-ups, while the size is being evaluated.
        rates: the throughput of each size evaluated in this search.
        settled: whether the search has ended.
        ceiling: the cap on the batch size after an out-of-memory error; None if there is no cap.
        left: batches until the ceiling expires.
        pause: the duration of the last ceiling in batches. It is reset to 0 once a batch of `failed` items fits.
        failed: the size of the last batch that ran out of memory.
    """

    most: int = 1
    count: int = 0
    seconds: list[float] = field(default_factory=list)
    rates: dict[int, _Rates] = field(default_factory=dict)
    settled: bool = False
    ceiling: int | None = None
    left: int = 0
    pause: int = 0
    failed: int = 0

    def fitted(self, count: int) -> None:
        """Note that a batch did not run out of memory."""
        if self.ceiling is not None:
            self.left -= 1
            self.ceiling = self.ceiling if self.left else None
        elif count >= self.failed:
            self.pause = 0

    def switch_to(self, most: int) -> None:
        """Switch to another batch size, and reset its trials."""
        self.most, self.count, self.seconds = most, 0, []

    @property
    def is_long(self) -> bool:
        """Whether batches of the current size are so slow that growth must show a clear gain, as it adds latency."""
        return median(self.seconds) > (_LONG_SECONDS if self.most < _LARGE_BATCH_ITEMS else _LONG_SECONDS / 10)

    def judge(self) -> int:
        """Record the current size's throughput, and return the smallest size that no larger one may beat."""
        seconds = [median(self.seconds)] if self.is_long else self.seconds
        self.rates[self.most] = _Rates(*(self.most / pick(seconds) for pick in (max, median, min)))
        return min(
            tried
            for tried, own in self.rates.items()
            if not any(rates.may_beat(own) for larger, rates in self.rates.items() if larger > tried)
        )


class BatchSizes:
    """Learns the best batch size for each group of items.

    A group starts at one item. The size doubles while throughput rises, and then once more, because the gain of a
    single doubling can be smaller than the noise from other work on the machine. The search keeps the smallest size
    whose slowest trial is within 5% of the larger sizes' fastest, so that noise does not keep batches small. A new
    input shape starts at the size last chosen for the same model and plan. An out-of-memory error lowers the size only
    temporarily, because its cause is often transient.

    Args:
        lanes: the batches that run at once. A new size starts slowly in each lane, so those batches are not timed.
    """

    def __init__(self, lanes: int = 1) -> None:
        self._warm_ups = max(lanes - 1, 1)
        self._time_factor = max(lanes / _TUNED_LANES, 1)
        self._sizes: OrderedDict[Group, _Size] = OrderedDict()  # least recently used first
        self._settled: dict[tuple[str, Plan], int] = {}

    def most(self, group: Group) -> int:
        """Return how many items of a group may run at once."""
        size = self._size(group)
        return min(size.most, size.ceiling or size.most)

    def ran(self, group: Group, count: int, limit: int, seconds: float) -> None:
        """Learn from a batch that has run.

        Args:
            group: the batch's model, plan and key.
            count: the number of items in the batch.
            limit: the upper bound on the batch size.
            seconds: the batch's device time.
        """
        size = self._size(group)
        size.fitted(count)
        if count != size.most:  # only full batches show how fast this size is
            return
        size.count += 1
        if size.settled:
            if size.count >= _RETRY_BATCHES:
                size.settled = False
                size.switch_to(size.most)
                size.rates.clear()
            return
        if size.count > self._warm_ups:
            size.seconds.append(max(seconds * self._time_factor, 1e-9))
        if len(size.seconds) < _TRIALS:
            return
        good = size.judge()
        if min(size.seconds) < _SHORT_SECONDS:
            good, size.rates = size.most, {size.most: size.rates[size.most]}
        larger = min(2 * size.most, limit)
        size.settled = larger <= size.most or size.most >= (2 if size.is_long else 4) * good
        size.switch_to(good if size.settled else larger)
        if size.settled:
            self._settled[group[0], group[1]] = size.most

    def exhausted(self, group: Group, count: int) -> int:
        """Record that a batch of `count` items ran out of memory, and return the reduced batch size."""
        size = self._size(group)
        if size.ceiling is None:
            size.pause = min(2 * size.pause or _FIRST_PAUSE, _MAX_PAUSE)
        size.ceiling = min(max(count // 2, 1), size.ceiling or count)
        size.left, size.failed = size.pause, count
        return self.most(group)

    def _size(self, group: Group) -> _Size:
        size = self._sizes.get(group)
        if size is None:
            known = self._settled.get((group[0], group[1]))
            size = self._sizes[group] = _Size() if known is None else _Size(most=known, settled=True)
            if len(self._sizes) > _GROUPS:
                self._sizes.popitem(last=False)
        else:
            self._sizes.move_to_end(group)
        return size
