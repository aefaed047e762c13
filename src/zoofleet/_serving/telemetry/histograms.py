"""What a server counts while it works, cheap enough for every item. `metrics.py` makes metrics of it."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

__all__ = ["OTHER", "SECONDS", "Buckets", "Names"]

OTHER: Final = "(other)"
"""The label of the series that stands for all that have none of their own. No tenant and no model has this name."""

SECONDS: Final = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0)
"""Bounds for times."""


class Buckets:
    """A histogram that one thread adds to. prometheus-client's, which any thread may, costs several times as much.

    Args:
        bounds: the upper bounds of its buckets, in order; beyond the last one there is another bucket.
    """

    __slots__ = ("_bounds", "_counts", "_sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self._sum = 0.0

    def add(self, value: float, count: int = 1) -> None:
        """Count a value, `count` times."""
        self._counts[bisect_left(self._bounds, value)] += count
        self._sum += value * count

    def read(self) -> tuple[list[tuple[float, int]], float]:
        """Return how many values are at most each bound, the last one infinite, and the sum of all values."""
        count, cumulative = 0, []
        for bound, more in zip((*self._bounds, math.inf), self._counts, strict=True):
            count += more
            cumulative.append((bound, count))
        return cumulative, self._sum


class Names:
    """Lets the first names that come have counters of their own, and no others: a counter must not change its name.

    Args:
        limit: how many names.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._known: set[str] = set()

    def label(self, name: str) -> str:
        """Return the label under which to count for a name: the name, or `OTHER`."""
        if name in self._known:
            return name
        if len(self._known) < self._limit:
            self._known.add(name)
            return name
        return OTHER
