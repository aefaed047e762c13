"""How many items run at once: as many as make the device faster, and no more than its memory takes."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from zoofleet.worker.engine.fair_queue import Group
from zoofleet.worker.runtime.runners.plan import Plan

__all__ = ["BatchSizes"]

_GAIN: Final = 1.05
"""By what factor a larger batch must raise the items a second to be kept. Waiting grows with the batch."""

_LONG: Final = 0.5
"""Seconds of a batch from which on it must pay at once. Shorter ones may double twice before they do."""

_SHORT: Final = 0.02
"""Seconds below which a batch always grows. The host's work for each batch then matters as much as the device's."""

_MANY: Final = 16
"""Items from which a batch counts as long much sooner: a larger one gains little, and makes calls wait."""

_TRIALS: Final = 5
"""Full batches of a size before it is judged. The first one does not count, since that of a new shape is slow."""

_RETRY_BATCHES: Final = 256
"""Full batches after which a larger size is tried once more, since what else the machine did may have misled."""

_FIRST_PAUSE: Final = 16
_MAX_PAUSE: Final = 4096
"""Batches for which an out-of-memory error limits the batch size. The number doubles while the error recurs."""

_GROUPS: Final = 1024
"""Most groups whose sizes are remembered. Pictures of all sizes make many."""


@dataclass(frozen=True, slots=True)
class _Rates:
    """Items per second in the trials of one size."""

    least: float
    usual: float
    most: float

    def may_beat(self, smaller: _Rates) -> bool:
        """Return whether this size may be faster. On a CPU, a batch that overflows the caches is usually slower."""
        return self.most > smaller.least * _GAIN and self.usual * _GAIN > smaller.usual


@dataclass(slots=True)
class _Size:
    """What is known of a group.

    Attributes:
        most: items in a full batch now.
        count: full batches at this size.
        seconds: how long each of them but the first took, until the size is judged.
        rates: the speed of each size that was judged in this search.
        settled: whether the search has ended.
        ceiling: most items that the memory takes, None while it has taken all.
        left: batches until the ceiling expires.
        pause: batches for which the last ceiling held; 0 once a batch has run that did not fit before.
        failed: items in the smallest batch that did not fit then.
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

    def turn_to(self, most: int) -> None:
        """Go on with another size."""
        self.most, self.count, self.seconds = most, 0, []

    @property
    def is_long(self) -> bool:
        """Whether batches of the present size take so long that they get no benefit of the doubt: too much waits."""
        return median(self.seconds) > (_LONG if self.most < _MANY else _LONG / 10)

    def judge(self) -> int:
        """Note how fast the present size was, and return the smallest one that no larger one may beat."""
        seconds = [median(self.seconds)] if self.is_long else self.seconds
        self.rates[self.most] = _Rates(*(self.most / pick(seconds) for pick in (max, median, min)))
        return min(
            tried
            for tried, own in self.rates.items()
            if not any(rates.may_beat(own) for larger, rates in self.rates.items() if larger > tried)
        )


class BatchSizes:
    """Learns for each group of items how many run at once.

    A group begins with one item. Its batch doubles while that raises the items a second, and once more, since one step
    gains little where several gain much, and less than other work on the machine takes. The smallest size stays that
    at its slowest comes within 5 % of the larger ones at their fastest, so that noise does not keep batches small.
    Another key of the same model and plan begins where the last one stands. An out-of-memory error lowers the size
    for a while only, since its cause is often transient.
    """

    def __init__(self) -> None:
        self._sizes: OrderedDict[Group, _Size] = OrderedDict()  # least recently used first
        self._settled: dict[tuple[str, Plan], int] = {}

    def most(self, group: Group) -> int:
        """Return how many items of a group may run at once."""
        size = self._size(group)
        return min(size.most, size.ceiling or size.most)

    def ran(self, group: Group, count: int, limit: int, seconds: float) -> None:
        """Learn from a batch that has run.

        Args:
            group: what its items have in common.
            count: number of its items.
            limit: most items that may ever run at once.
            seconds: how long it took.
        """
        size = self._size(group)
        size.fitted(count)
        if count != size.most:  # not full: the larger batch would have been as empty
            return
        size.count += 1
        if size.settled:
            if size.count >= _RETRY_BATCHES:
                size.settled = False
                size.turn_to(size.most)
                size.rates.clear()
            return
        if size.count > 1:
            size.seconds.append(max(seconds, 1e-9))
        if size.count < _TRIALS:
            return
        good = size.judge()
        if min(size.seconds) < _SHORT:
            good, size.rates = size.most, {size.most: size.rates[size.most]}
        larger = min(2 * size.most, limit)
        size.settled = larger <= size.most or size.most >= (2 if size.is_long else 4) * good
        size.turn_to(good if size.settled else larger)
        if size.settled:
            self._settled[group[0], group[1]] = size.most

    def exhausted(self, group: Group, count: int) -> int:
        """Learn that a batch of so many items did not fit into memory, and return how many may run for now."""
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
