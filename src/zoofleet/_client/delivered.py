"""Remembers which results a reader has delivered, so that it can read a job again without repeating any."""

from __future__ import annotations

import itertools
from array import array
from collections.abc import Sequence

import numpy as np

from zoofleet.v1 import vision_pb2


class Delivered:
    """The results that a reader has delivered, at 8 bytes each. An item ID that occurs twice counts twice."""

    def __init__(self) -> None:
        self._keys = array("q")
        self._earlier = self._counts = np.empty(0, np.int64)
        """The sorted keys from before the last `rewind`, and how often each is still to be skipped."""
        self.unmatched_count = 0
        """The number of delivered results that have not appeared again since the last `rewind`."""

    def rewind(self) -> None:
        """Expect the job's results from the start, in any order."""
        self._earlier, self._counts = np.unique(self._keys, return_counts=True)
        self.unmatched_count = len(self._keys)

    def take_new(self, results: Sequence[vision_pb2.Result]) -> list[vision_pb2.Result]:
        """Return the results that have not been delivered, and count them as delivered."""
        keys = [hash((result.item_id, result.task_index)) for result in results]
        are_new = [not (self.unmatched_count and self._match(key)) for key in keys]
        self._keys.extend(itertools.compress(keys, are_new))
        return list(itertools.compress(results, are_new))

    def _match(self, key: int) -> bool:
        place = self._earlier.searchsorted(key)
        if place == len(self._earlier) or self._earlier[place] != key or not self._counts[place]:
            return False
        self._counts[place] -= 1
        self.unmatched_count -= 1
        return True
