"""Where reading continues in a manifest or a range. Their JSON is stored in Redis, and shared with older releases."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from zoofleet.errors import InvalidArgumentError


@dataclass(frozen=True, slots=True)
class Cursor:
    """The place of a manifest's item.

    Attributes:
        shard: the URI of its shard; empty for a video or an item of a list in parts.
        position: its position in the shard.
        damaged: `Job.damaged_shards` up to the item.
        placement: for a video of a joined recording, its serialized `Placement`.
    """

    shard: str = ""
    position: int = 0
    damaged: tuple[str, ...] = ()
    placement: bytes | None = None

    @classmethod
    def parse(cls, text: str) -> Cursor | None:
        """Parse the stored form, which is empty for an item without a cursor."""
        if not text:
            return None
        fields = json.loads(text)
        placement = bytes.fromhex(fields["placement"]) if "placement" in fields else None
        return cls(fields["shard"], fields.get("position", 0), tuple(fields["damaged"]), placement)

    @property
    def stored(self) -> str:
        """The stored form. Older schedulers compare it as text, so the order of its keys matters."""
        if self.placement is not None:
            return json.dumps({"shard": self.shard, "damaged": self.damaged, "placement": self.placement.hex()})
        return json.dumps({"shard": self.shard, "position": self.position, "damaged": self.damaged})


@dataclass(frozen=True, slots=True)
class RangeCursor:
    """The place of a range's item.

    Attributes:
        index: its index in `Range.items`, or that of its shard in a range of whole shards.
        position: its position in that shard.
        checksum: of its id and version, to detect that the shard has changed; None in `Range.items`.
    """

    index: int
    position: int = 0
    checksum: int | None = None

    @classmethod
    def parse(cls, text: str) -> RangeCursor | None:
        """Parse a `RangeStep.cursor`, or raise InvalidArgumentError. None is the start of the range."""
        if text in ("", "[]"):
            return None
        if not re.fullmatch(r"\[\d+(, \d+, \d+)?\]", text, re.ASCII):
            raise InvalidArgumentError("the cursor is not one that a step of a range has returned", "cursor")
        return cls(*json.loads(text))

    @property
    def stored(self) -> str:
        """The cursor as `RangeStep.cursor`."""
        return json.dumps([self.index] if self.checksum is None else [self.index, self.position, self.checksum])


@dataclass(frozen=True)
class SkipCounts:
    """`Job.skipped` up to an item of a manifest.

    Attributes:
        by_reason: the counts.
        is_counted: False for a plain list, and for a folder that an older scheduler began to read unfiltered.
    """

    by_reason: Mapping[str, int]
    is_counted: bool = True

    @classmethod
    def parse(cls, text: str) -> SkipCounts:
        """Parse the stored form."""
        return cls(json.loads(text)) if text else UNCOUNTED

    @cached_property  # consecutive items share their counts
    def stored(self) -> str:
        """The stored form."""
        return json.dumps(self.by_reason) if self.is_counted else ""


UNCOUNTED: Final = SkipCounts({}, is_counted=False)
