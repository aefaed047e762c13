"""Items in the form in which the queue and ranges store them."""

from __future__ import annotations

from dataclasses import dataclass

from zoofleet._wire.limits import item_too_large
from zoofleet._wire.splice import bytes_field
from zoofleet._wire.status import to_status
from zoofleet.errors import ZoofleetError
from zoofleet.v1 import vision_pb2


@dataclass(frozen=True, slots=True)
class StagedItem:
    """An item on its way into the queue.

    Attributes:
        item_id: the item's id, unique in its job.
        data: the serialized `Item` without its id; empty where `status` is set.
        status: the serialized `google.rpc.Status` that stands for the item's results; empty where the item can run.
            An item's field `source` may follow it, with the source or pass-through values of these results.
        skipped: for a manifest, `Job.skipped` up to this item, as JSON; may be empty.
        cursor: for a member of a shard, where it is found again, as JSON; otherwise empty.
        source_bytes: the size of the field `source`, with which `data` ends, or `status` if the item is too large.
    """

    item_id: str
    data: bytes
    status: bytes = b""
    skipped: str = ""
    cursor: str = ""
    source_bytes: int = 0

    @property
    def content(self) -> bytes:
        """`data` without the source. Digests cover only this, so that they equal those of older schedulers."""
        return self.data[: len(self.data) - self.source_bytes]

    @property
    def refusal(self) -> bytes:
        """`status` without the source, for digests."""
        return self.status[: len(self.status) - self.source_bytes]

    @property
    def source(self) -> vision_pb2.Source:
        """The item's source; empty if it has none."""
        stored = self.data or self.status
        return vision_pb2.Item.FromString(stored[len(stored) - self.source_bytes :]).source

    @classmethod
    def of(
        cls, item_id: str, item: vision_pb2.Item | ZoofleetError, max_bytes: int, columns: bytes = b""
    ) -> StagedItem:
        """Make one of an item, whose message loses its id, trace and source, or of the error that is its result.

        Args:
            item_id: the item's id.
            item: the item, or why there is none.
            max_bytes: the most bytes of a serialized item; a larger one becomes an ItemTooLargeError.
            columns: a serialized `Source` with the pass-through values of an error.
        """
        if isinstance(item, vision_pb2.Item):
            item.ClearField("item_id")
            item.ClearField("traceparent")
            source = _source_field(item_id, item.source) if item.HasField("source") else b""
            item.ClearField("source")
            data = item.SerializeToString(deterministic=True)
            if len(data) <= max_bytes and not item.oversized_bytes:
                return cls(item_id, data + source, source_bytes=len(source))
            status = to_status(item_too_large(item.oversized_bytes or len(data), max_bytes))
            return cls(item_id, b"", status.SerializeToString(deterministic=True) + source, source_bytes=len(source))
        values = bytes_field(vision_pb2.Item.SOURCE_FIELD_NUMBER, columns) if columns else b""
        return cls(item_id, b"", to_status(item).SerializeToString(deterministic=True) + values)


def _source_field(item_id: str, source: vision_pb2.Source) -> bytes:
    if source.name == item_id:  # stored with every result
        source.ClearField("name")
    return bytes_field(vision_pb2.Item.SOURCE_FIELD_NUMBER, source.SerializeToString())
