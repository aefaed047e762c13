"""Keeps each tenant's latest results and their items in memory, for the status page."""

from __future__ import annotations

import secrets
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from zoofleet.scheduler.queue.records import Lease, LeasedItem, ReadyResult

__all__ = ["MAX_PER_TENANT", "NewResult", "Newest"]

MAX_PER_TENANT: Final = 8
"""Maximum results kept per tenant."""

_MOST_ITEM_BYTES: Final = 4 * 1024 * 1024
"""Maximum bytes of an item that is kept."""

_MOST_BYTES: Final = 32 * 1024 * 1024
"""Maximum total bytes of the kept items and results."""


@dataclass(slots=True, eq=False)
class NewResult:
    """A result that was committed.

    Attributes:
        name: an unguessable name that sorts by time.
        job_id: the job's id.
        item: the serialized `Item`.
        result: the serialized `Result`.
        cannot_be_shown: whether an attempt to show it has failed, so that it is not tried again.
    """

    name: str
    job_id: str
    item: bytes
    result: bytes
    cannot_be_shown: bool = False


class Newest:
    """Caches the latest results and their items. When full, it evicts from the least recently active tenant.

    Args:
        is_wanted: whether the status page is enabled. If not, nothing is kept.
    """

    def __init__(self, *, is_wanted: bool) -> None:
        self._is_wanted = is_wanted
        self._kept: dict[str, deque[NewResult]] = {}
        self._bytes = 0

    def add(self, lease: Lease, results: Iterable[tuple[LeasedItem, ReadyResult]]) -> None:
        """Add results that were just committed, except errors and oversized ones."""
        if not self._is_wanted:
            return
        kept = self._kept.pop(lease.tenant, None) or deque()
        self._kept[lease.tenant] = kept  # reinserted, to mark the tenant as the most recently active
        for item, outcome in results:
            if not outcome.failed and len(item.data) <= _MOST_ITEM_BYTES and len(outcome.data) <= _MOST_BYTES:
                name = f"{time.time_ns() // 1_000_000:013d}-{secrets.token_hex(8)}"
                kept.append(NewResult(name, lease.job_id, item.data, outcome.data))
                self._bytes += len(item.data) + len(outcome.data)
        while len(kept) > MAX_PER_TENANT:
            self._drop(lease.tenant)
        while self._bytes > _MOST_BYTES:
            self._drop(next(iter(self._kept)))
        if not kept:
            self._kept.pop(lease.tenant, None)

    def of(self, tenant: str) -> list[NewResult]:
        """Return a tenant's latest results, newest first. An empty `tenant` means all tenants."""
        found = self._kept.get(tenant, ()) if tenant else (each for kept in self._kept.values() for each in kept)
        return sorted(found, key=lambda each: each.name, reverse=True)[:MAX_PER_TENANT]

    def _drop(self, tenant: str) -> None:
        """Drop a tenant's oldest result."""
        kept = self._kept[tenant]
        oldest = kept.popleft()
        self._bytes -= len(oldest.item) + len(oldest.result)
        if not kept:
            del self._kept[tenant]
