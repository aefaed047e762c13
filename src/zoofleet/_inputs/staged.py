"""Items in the form in which the queue and ranges store them, and what their results take from them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from google.rpc import status_pb2

from zoofleet._inputs.cursors import UNCOUNTED, Cursor, SkipCounts
from zoofleet._wire.limits import item_too_large
from zoofleet._wire.splice import bytes_field, find_field, string_field
from zoofleet._wire.status import from_status, to_status
from zoofleet.errors import ZoofleetError
from zoofleet.v1 import vision_pb2

_SOURCE: Final = vision_pb2.Item.SOURCE_FIELD_NUMBER
_NAME: Final = vision_pb2.Source.NAME_FIELD_NUMBER
_VERSION: Final = vision_pb2.Source.VERSION_FIELD_NUMBER
_BY_SOURCE: Final = vision_pb2.Source(by_source=True).SerializeToString()

_ERROR_CHARACTERS: Final = 1000
"""Maximum characters of an item's error that the error of its job repeats."""


@dataclass(frozen=True, slots=True)
class StagedItem:
    """An item on its way into the queue.

    Attributes:
        item_id: the item's id, unique in its job.
        data: the serialized `Item` without its id; empty where `status` is set.
        status: the serialized `google.rpc.Status` that stands for the item's results; empty where the item can run.
            An item's field `source` may follow it, with the source or pass-through values of these results.
        skipped: for a manifest, `Job.skipped` up to this item.
        cursor: for a member of a shard, where it is found again.
        source_bytes: the size of the field `source`, with which `data` ends, or `status` if the item is too large.
        unresolved_uri: its first URI, if the reader of its range has yet to find its source.
    """

    item_id: str
    data: bytes
    status: bytes = b""
    skipped: SkipCounts = UNCOUNTED
    cursor: Cursor | None = None
    source_bytes: int = 0
    unresolved_uri: str = ""

    @property
    def count(self) -> int:
        """The number of items that it stands for."""
        return 1

    @property
    def size(self) -> int:
        """The bytes of `data`."""
        return len(self.data)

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
            if len(data) > max_bytes or item.oversized_bytes:
                status = to_status(item_too_large(item.oversized_bytes or len(data), max_bytes))
            elif item.HasField("read_error"):
                status = to_status(from_status(item.read_error))
            else:
                return cls(item_id, data + source, source_bytes=len(source))
            return cls(item_id, b"", status.SerializeToString(deterministic=True) + source, source_bytes=len(source))
        values = bytes_field(vision_pb2.Item.SOURCE_FIELD_NUMBER, columns) if columns else b""
        return cls(item_id, b"", to_status(item).SerializeToString(deterministic=True) + values)


def _source_field(item_id: str, source: vision_pb2.Source) -> bytes:
    if source.name == item_id:  # stored with every result
        source.ClearField("name")
    return bytes_field(vision_pb2.Item.SOURCE_FIELD_NUMBER, source.SerializeToString())


def plain_source_field(item_id: str, name: str, version: str, *, by_source: bool = False) -> bytes:
    """Return what `StagedItem.data` ends with for a source without pass-through values."""
    fields = b"" if name == item_id else string_field(_NAME, name)
    return bytes_field(_SOURCE, fields + string_field(_VERSION, version) + (_BY_SOURCE if by_source else b""))


def label_result(result: vision_pb2.Result, item_id: str, data: bytes, model_name: str, digest: str) -> None:
    """Give a worker's result the id and source of its item, whose `StagedItem.data` this is, and its task's names."""
    result.item_id, result.model_name = item_id, model_name
    source = find_field(data, vision_pb2.Item.SOURCE_FIELD_NUMBER)
    if source is not None:
        result.source.SetInParent()
        result.source.MergeFromString(source)
    if source is not None or result.HasField("segment"):
        result.task_digest = digest


def status_result(task: vision_pb2.Task, item_id: str, status: bytes) -> vision_pb2.Result:
    """Return the result that a `StagedItem.status` stands for."""
    result = vision_pb2.Result(
        item_id=item_id,
        model=task.model,
        model_name=task.model_name,
        precision=task.precision,
        error=status_pb2.Status.FromString(status),
    )
    if (source := find_field(status, vision_pb2.Item.SOURCE_FIELD_NUMBER)) is not None:
        result.source.SetInParent()
        result.source.MergeFromString(source)
        result.error.DiscardUnknownFields()
    return result


def short_status(error: status_pb2.Status) -> bytes:
    """Return an error without its details, and with no more of its message than a job's error takes up."""
    short: bytes = status_pb2.Status(code=error.code, message=error.message[:_ERROR_CHARACTERS]).SerializeToString()
    return short
