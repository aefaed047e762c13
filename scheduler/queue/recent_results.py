"""The newest results of each tenant with the items that they are of, as long as these are at hand anyway."""

from __future__ import annotations

import secrets
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from zoofleet.scheduler.queue.records import Lease, LeasedItem, ReadyResult

__all__ = ["MOST", "NewResult", "Newest"]

MOST: Final = 8
"""Most results of a tenant."""

_MOST_ITEM_BYTES: Final = 4 * 1024 * 1024
_MOST_BYTES: Final = 32 * 1024 * 1024
"""Most bytes of one item, and of all."""


@dataclass(slots=True, eq=False)
class NewResult:
    """A result that was committed.

    Attributes:
        name: a name that nobody can guess, and that sorts by time.
        job_id: the job's id.
        item: the serialized `Item`.
        result: the serialized `Result`.
        is_hopeless: whether it was found that it cannot be shown.
    """

    name: str
    job_id: str
    item: bytes
    result: bytes
    is_hopeless: bool = False


class Newest:
    """Holds on to the items of the newest results, of those tenants that had results last.

    Args:
        is_wanted: whether there is somebody to show them; else nothing is held.
    """

    def __init__(self, *, is_wanted: bool) -> None:
        self._is_wanted = is_wanted
        self._kept: dict[str, deque[NewResult]] = {}
        self._bytes = 0

    def add(self, lease: Lease, results: Iterable[tuple[LeasedItem, ReadyResult]]) -> None:
        """Take in results that were just committed, without those that are errors or whose items are large."""
        if not self._is_wanted:
            return
        kept = self._kept.pop(lease.tenant, None) or deque()
        self._kept[lease.tenant] = kept  # the last one
        for item, outcome in results:
            if not outcome.failed and len(item.data) <= _MOST_ITEM_BYTES and len(outcome.data) <= _MOST_BYTES:
                name = f"{time.time_ns() // 1_000_000:013d}-{secrets.token_hex(8)}"
                kept.append(NewResult(name, lease.job_id, item.data, outcome.data))
                self._bytes += len(item.data) + len(outcome.data)
        while len(kept) > MOST:
            self._drop(lease.tenant)
        while self._bytes > _MOST_BYTES:
            self._drop(next(iter(self._kept)))
        if not kept:
            self._kept.pop(lease.tenant, None)

    def of(self, tenant: str) -> list[NewResult]:
        """Return the results of a tenant, of all where empty, the newest first."""
        found = self._kept.get(tenant, ()) if tenant else (each for kept in self._kept.values() for each in kept)
        return sorted(found, key=lambda each: each.name, reverse=True)[:MOST]

    def _drop(self, tenant: str) -> None:
        """Drop a tenant's oldest result."""
        kept = self._kept[tenant]
        oldest = kept.popleft()
        self._bytes -= len(oldest.item) + len(oldest.result)
        if not kept:
            del self._kept[tenant]
