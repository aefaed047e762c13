"""Manifests: a file that lists a job's items, or a folder or pattern of them, read item by item."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

import numpy as np
from numpy.typing import NDArray

from zoofleet._serving.storage.storage import Storage
from zoofleet._serving.storage.uris import redacted
from zoofleet.errors import InvalidArgumentError, ZoofleetError
from zoofleet.scheduler.manifests.formats import Row, is_listing, read_rows
from zoofleet.v1 import vision_pb2

__all__ = ["ManifestItem", "read_manifest", "to_item"]

_BLOCK_ITEMS: Final = 8192
"""Items whose ids are compared at once with those of all items before."""


@dataclass(frozen=True, slots=True)
class ManifestItem:
    """An item of a manifest.

    Attributes:
        item_id: its id, unique in the manifest; `line N` where the line has an error.
        item: the item without its id, or an error that says the line and what is wrong with it, and that becomes the
            item's result.
        skipped: `Job.skipped` up to this item, as JSON. It may be empty if the manifest is a list.
        cursor: for a member of a shard, where `Shards` finds it again; otherwise empty.
        uris: the item's URIs as they were listed.
    """

    item_id: str
    item: vision_pb2.Item | ZoofleetError
    skipped: str = ""
    cursor: str = ""
    uris: Sequence[str] = ()


def read_manifest(storage: Storage, uri: str, start: int, after: str = "") -> Iterator[ManifestItem]:
    """Read the items of a manifest while they are asked for. docs/manifests.md describes the formats.

    Each call gives the same items in the same order while the files stay as they are. A file is always read from its
    beginning, since ids may have been used there; that blocks, and holds about 12 bytes for each item.

    Args:
        storage: reads the manifest. Whether the items' own URIs are allowed is the workers' matter.
        uri: a file, or a folder (it ends with `/`) or a pattern, whose files are all items; `Listing` filters them.
        start: number of items to leave out.
        after: the last one of these, where it is a file of a folder or pattern. These have no two files of one name, so
            that they are listed from there on.

    Raises:
        InvalidArgumentError: the file as a whole is not in its format.
        ZoofleetError: what `Storage.open` and `Storage.list` raise, also after some items.
    """
    rows = read_rows(storage, uri, start if after else 0, after)
    start = 0 if after else start
    if is_listing(uri):  # paths are unique, so items need not wait for a block of ids to be compared
        yield from (to_item(row) for row in islice(rows, start, None))
        return
    ids = _Ids()
    while True:
        block: list[Row] = []
        failure: ZoofleetError | None = None
        try:
            for row in islice(rows, _BLOCK_ITEMS):
                block.append(row)  # noqa: PERF402 - those before a failure stay
        except ZoofleetError as error:
            failure = error
        earlier = ids.add([row.item_id for row in block], [row.line for row in block])
        for position in range(min(start, len(block)), len(block)):
            yield to_item(block[position], earlier.get(position))
        start -= min(start, len(block))
        if failure is not None:
            raise failure
        if not block:
            return


def to_item(row: Row, earlier_line: int | None = None, skipped: str = "") -> ManifestItem:
    """Return the item of a row. It is an error if the row is one, or if `earlier_line` has the same id."""
    if row.error is not None:
        return ManifestItem(row.item_id, row.error, skipped)
    if earlier_line is not None:
        said = f"line {row.line}: item_id {redacted(row.item_id)!r} is already used on line {earlier_line}"
        return ManifestItem(f"line {row.line}", InvalidArgumentError(said))
    item = vision_pb2.Item()
    for uri in row.uris:
        item.media.add().uri = uri
    if row.deadline is not None:
        item.deadline.CopyFrom(row.deadline)
    return ManifestItem(row.item_id, item, skipped, uris=row.uris)


class _Ids:
    """The ids so far with their lines, in 12 bytes each: a 64-bit hash, by which two of ten million differ, and a line.

    They stand in sorted runs. Runs of like size are merged, up to a size at which merging takes little memory.
    """

    _RUN = 2**20

    def __init__(self) -> None:
        self._runs: list[tuple[NDArray[np.int64], NDArray[np.uint32]]] = []

    def add(self, ids: Sequence[str], lines: Sequence[int]) -> dict[int, int]:
        """Add ids; return the line that had the id before, by the position of each that there was one for."""
        hashes = np.fromiter(map(hash, ids), np.int64, len(ids))
        order = np.argsort(hashes, kind="stable")
        hashes, at = hashes[order], np.array(lines, np.uint32)[order]
        earlier = np.zeros_like(at)
        # Among equal ones here, which stand side by side, each has the first one's line.
        repeats = np.flatnonzero(hashes[1:] == hashes[:-1]) + 1
        for position in repeats:
            earlier[position] = earlier[position - 1] or at[position - 1]
        for run_hashes, run_lines in self._runs:
            found = np.searchsorted(run_hashes, hashes)
            found[found == len(run_hashes)] = 0
            is_known = run_hashes[found] == hashes
            earlier[is_known] = run_lines[found[is_known]]
        is_new = earlier == 0
        self._insert(hashes[is_new], at[is_new])
        return dict(zip(order[~is_new].tolist(), earlier[~is_new].tolist(), strict=True))

    def _insert(self, hashes: NDArray[np.int64], lines: NDArray[np.uint32]) -> None:
        while self._runs and len(self._runs[-1][0]) <= min(2 * len(hashes), self._RUN):
            run_hashes, run_lines = self._runs.pop()
            hashes, lines = np.concatenate((run_hashes, hashes)), np.concatenate((run_lines, lines))
            order = np.argsort(hashes, kind="stable")
            hashes, lines = hashes[order], lines[order]
        if len(hashes):
            self._runs.append((hashes, lines))
