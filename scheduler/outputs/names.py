"""Sets of hashed names, which hold the items of a large table or job in 24 bytes each."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import numpy as np
from numpy.typing import NDArray

from zoofleet._outputs.updates.identity import ITEM_DIGITS, covers_content, hashed, item_key
from zoofleet.scheduler.outputs.folder import TABLE_FILES
from zoofleet.v1 import vision_pb2

UNREADABLE_MARK: Final = "\0"
"""Precedes the id of a missing file in an inventory. If a link in its path is gone too, its source has another name."""


def inventory_name(job_id: str) -> str:
    """Return the file in a table's folder that holds the inventory of an upload until its job has pruned."""
    return f"{TABLE_FILES}/{job_id}.items"


class HashSet:
    """An immutable set of hashes, given as arrays of byte strings."""

    def __init__(self, arrays: Iterable[NDArray[np.bytes_]]) -> None:
        self._sorted = np.concatenate([np.empty(0, "S1"), *arrays])
        self._sorted.sort()

    def __len__(self) -> int:
        return len(self._sorted)

    def has(self, hashes: NDArray[np.bytes_]) -> NDArray[np.bool_]:
        """Return whether each of N hashes is in the set, shape (N,)."""
        if not len(self):
            return np.zeros(len(hashes), np.bool_)
        places = np.minimum(np.searchsorted(self._sorted, hashes), len(self) - 1)
        return np.asarray(self._sorted[places] == hashes)


class Inventory:
    """The keys and sources of the items that a job names, including those that it skips.

    Args:
        data: what another inventory's `data` was.

    Attributes:
        data: the hashes, one after the other.
        count: the number of items added.
    """

    def __init__(self, data: bytes = b"") -> None:
        self.data = bytearray(data)
        self.count = 0

    def add(self, item_id: str, source: vision_pb2.Source) -> None:
        """Add an item, or a video by its name."""
        name = source.name or item_id
        for each in {name, item_key(item_id, name), item_key(item_id, name, by_source=True)}:
            self.data += hashed(each).encode()
        if name.startswith("file:") and not covers_content(source.version):
            self.data += hashed(UNREADABLE_MARK + item_id).encode()
        self.count += 1

    def add_file(self, uri: str, name: str) -> None:
        """Add a file of a folder by its URI and the name of its source."""
        if uri == name:
            self.data += hashed(name).encode()
            self.count += 1
        else:
            self.add(uri, vision_pb2.Source(name=name))

    def to_set(self) -> HashSet:
        """Return the hashes as a set."""
        return HashSet([np.frombuffer(self.data, f"S{ITEM_DIGITS}")])
