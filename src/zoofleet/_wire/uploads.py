"""What client and scheduler say to each other of an upload that broke off and goes on."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from zoofleet._wire.limits import PART_BYTES
from zoofleet.v1 import vision_pb2

__all__ = ["STAGED_KEY", "Staged", "chained"]

STAGED_KEY: Final = "zoofleet-staged"
"""The key of the initial metadata by which a server of `CreateJob` says what it has of the upload already."""


_VALUE: Final = re.compile(r"([1-9]\d{0,14}) ([0-9a-f]{64}) (\d{1,15})", re.ASCII)


@dataclass(frozen=True, slots=True)
class Staged:
    """The part of an upload that a server has.

    Attributes:
        items: the number of items, 1 or more.
        digest: what `chained` gives for them.
        max_item_bytes: bytes of a serialized item above which the server has dropped it.
    """

    items: int
    digest: str
    max_item_bytes: int

    def __str__(self) -> str:
        return f"{self.items} {self.digest} {self.max_item_bytes}"

    @classmethod
    def find(cls, metadata: Iterable[tuple[str, Any]]) -> Staged | None:
        """Return what a server's initial metadata say, or None where they say nothing that makes sense."""
        for key, value in metadata:
            found = _VALUE.fullmatch(str(value)) if key == STAGED_KEY else None
            if found is not None:
                return cls(int(found[1]), found[2], int(found[3]))
        return None

    def hashed(self, digest: str, items: Iterable[vision_pb2.Item]) -> str:
        """Return a digest with further items, as the server has made it. The items lose their ids and sources."""
        for item in items:
            item.ClearField("source")
            item_id, size = item.item_id, item.ByteSize()
            item.ClearField("item_id")
            data = item.SerializeToString(deterministic=True)
            is_kept = len(data) <= self.max_item_bytes and (size <= PART_BYTES or size <= self.max_item_bytes)
            has_failed = item.oversized_bytes or item.HasField("read_error")
            digest = chained(digest, item_id, data if is_kept and not has_failed else b"")
        return digest


def chained(digest: str, item_id: str, data: bytes) -> str:
    """Return the digest of a run of items with one more: each is hashed with the digest of those before it.

    Args:
        digest: that of the items before; empty for none.
        item_id: the item's id.
        data: the serialized item without its id; empty for one that is too large.
    """
    name = item_id.encode()
    hashed = hashlib.sha256(f"{digest} {len(name)} ".encode())
    hashed.update(name)
    hashed.update(data)
    return hashed.hexdigest()
