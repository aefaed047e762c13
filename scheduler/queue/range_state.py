"""How far a job of ranges is, and how large its ranges should be."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

RANGE_SECONDS: Final = 10.0
"""The usual duration of a range."""

_MAX_SECONDS: Final = 30.0
_PART_ITEMS: Final = 1000
"""Ranges of a slow model take up to `_MAX_SECONDS` to reach this many items, so that parts are not tiny."""

_SMALL_ITEMS: Final = 128
"""Ranges shrink to this size at the end of a large job."""

_DISPATCH_SECONDS: Final = 0.005
"""A scheduler's time per range. A large fleet's ranges shrink less, or schedulers could not supply it."""

_MIN_YIELD: Final = 0.1
"""Members that are done need no model, but must still be read."""


@dataclass(frozen=True, slots=True)
class RangeState:
    """The ranges of a job.

    Attributes:
        source: what the manifest's entries are: a `list` of items, `shards`, `listed_shards` in a file, or `videos`.
        planned: the entries that are in ranges so far.
        open: the unfinished ranges.
        pending: the estimated items in those.
        shard_yield: the items that shards have had, per item that was expected of them.
        rate: the items per second of one worker; 0 before the first step.
        skipped: the members that were left out, by reason.
        warnings: notes on unused parts of the shards.
        damaged: `Job.damaged_shards`.
    """

    source: str
    planned: int
    open: int
    pending: float
    shard_yield: float
    rate: float
    skipped: Mapping[str, int]
    warnings: tuple[str, ...]
    damaged: tuple[str, ...]

    @classmethod
    def parse(cls, fields: Mapping[bytes, bytes]) -> RangeState | None:
        """Make a record from the fields of the job's hash; None unless the job has ranges."""
        if (mode := fields.get(b"mode", b"items")) == b"items":
            return None
        notes = json.loads(fields.get(b"ranges:notes", b"{}"))
        averages = notes.get("averages") or {}
        shard_yield = max(averages["found"] / averages["expected"], _MIN_YIELD) if averages.get("expected") else 1.0
        return cls(
            source=mode.decode(),
            planned=int(fields.get(b"ranges:planned", 0)),
            open=int(fields.get(b"ranges:open", 0)),
            pending=int(fields.get(b"ranges:items", 0)) + shard_yield * int(fields.get(b"ranges:shards", 0)),
            shard_yield=shard_yield,
            rate=averages["items"] / averages["seconds"] if averages.get("seconds") else 0.0,
            skipped=notes.get("skipped") or {},
            warnings=tuple(notes.get("warnings", ())),
            damaged=tuple(notes.get("damaged", ())),
        )


def range_items(done: int, left: float, workers: int, rate: float) -> int:
    """Return the items of a range. Ranges shrink as a job nears its end, so that all workers finish together.

    Args:
        done: the items that the job has finished.
        left: the estimated other items.
        workers: the number of workers.
        rate: the items per second of one worker, above 0.
    """
    usual = rate * min(max(_PART_ITEMS / rate, RANGE_SECONDS), _MAX_SECONDS)
    if workers > 1:
        small = max(_SMALL_ITEMS, rate * min(workers * _DISPATCH_SECONDS, RANGE_SECONDS / 2))
        usual = min(usual, max(left / (2 * workers), min(small, (done + left) / (2 * workers))))
    return max(round(usual), 1)
