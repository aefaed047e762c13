"""Recognises a repeated request whose job a scheduler of Redis format 1 created."""

from __future__ import annotations

import hashlib
from typing import Final

from zoofleet.scheduler.queue.records import StagedItem
from zoofleet.v1 import jobs_pb2

_FIELDS: Final = frozenset({"tasks", "tenant", "priority", "ttl"})
"""The fields of a job that a client could set in that format."""


class LegacyDigest:
    """The digest that format 1 stored with a request ID.

    Args:
        spec: the validated job.
        ttl: its time to live in seconds, before rounding.
    """

    def __init__(self, spec: jobs_pb2.Job, ttl: float) -> None:
        self._hash = hashlib.sha256()
        for task in spec.tasks:
            self._add(task.SerializeToString(deterministic=True))
        self._add(f"{spec.tenant} {spec.priority} {ttl}".encode())
        for field, _ in spec.ListFields():
            if field.name not in _FIELDS:  # such as an output, which makes it a different job
                self._add(field.name.encode())

    def add(self, item: StagedItem) -> None:
        """Take the next item."""
        for field in (item.item_id.encode(), item.content, item.refusal):
            self._add(field)

    def hexdigest(self) -> str:
        """Return the digest."""
        return self._hash.hexdigest()

    def _add(self, field: bytes) -> None:
        self._hash.update(len(field).to_bytes(8, "big"))
        self._hash.update(field)
