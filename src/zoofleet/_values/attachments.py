"""Large flows and label maps travel and are stored apart from their results, as the files of an output.

Their messages bypass protobuf, which would copy each file several times with the GIL. gRPC itself copies it
once at each end, so a `.flo` file whose values equal halves is packed until it reaches its folder.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from zlib_ng import zlib_ng

from zoofleet._media import flows
from zoofleet._media.buffers import joined
from zoofleet._values.outcomes.flow import FILE_ENCODINGS, FLOW_ENCODERS, Flow, file_of, flow_in
from zoofleet._wire.limits import MAX_RESULT_BYTES, PART_BYTES
from zoofleet._wire.splice import field_header, number_field, string_field, views_of
from zoofleet.errors import DataLossError, InvalidMediaError
from zoofleet.v1 import vision_pb2
from zoofleet.v1.vision_pb2 import Part

Files: TypeAlias = Mapping[str, Sequence[memoryview]]
"""The blocks of some attachments, by name."""

MIN_BYTES: Final = 32 * 1024
"""A smaller flow or label map stays in its result, where it costs less than a file."""

_FIELD: Final = vision_pb2.EstimateFlowResponse.ATTACHMENT_FIELD_NUMBER
"""The same in all responses."""

_TAG: Final = field_header(_FIELD, 0)[:1]


def is_dense(task: vision_pb2.Task) -> bool:
    """Return whether a resolved task gives flows or label maps."""
    return task.WhichOneof("options") in ("segment", "estimate_flow")


def leaves_of(result: vision_pb2.Result) -> Sequence[vision_pb2.Result]:
    """Return the results of a segment's frames, or else the result itself."""
    return [each for frame in result.segment.frames for each in frame.results] or [result]


def attachments_of(result: vision_pb2.Result) -> list[vision_pb2.Attachment]:
    """Return the attachments of a result or of its frames."""
    return [each.attachment for each in leaves_of(result) if each.HasField("attachment")]


def is_large(result: vision_pb2.Result) -> bool:
    """Return whether a result contains a flow or label map that is worth an attachment."""
    size = 4 * result.flow.width * result.flow.height or len(result.segmentation.label_map)
    return size >= MIN_BYTES and not result.HasField("attachment")


def detach(result: vision_pb2.Result, file: bytes = b"") -> bytes:
    """Replace a result's flow or label map by an attachment without a name, and return the file.

    `file` is that of a flow which was encoded apart.
    """
    if result.HasField("flow"):
        file, result.flow.data = file or _file_of(result.flow), b""
    else:
        file, result.segmentation.label_map = result.segmentation.label_map, b""
    result.attachment.size_bytes, result.attachment.crc32 = len(file), zlib_ng.crc32(file)
    return file


def _file_of(flow: vision_pb2.Flow) -> bytes:
    outcome = Flow.from_proto(flow)  # checks the data
    if flow.encoding == vision_pb2.FLOW_ENCODING_FLOAT16:
        return joined(flows.packed_header(flow.width, flow.height), [flow.data])
    return file_of(outcome)


def unpacked(blocks: Sequence[memoryview]) -> bytes:
    """Return the file that an output has for the blocks of an attachment. Raises DataLossError if they are damaged."""
    if bytes(blocks[0][:4]) != flows.PACKED_MAGIC:
        return joined(b"", blocks)
    try:
        return flows.unpack_flo(joined(b"", blocks) if len(blocks) > 1 else blocks[0])
    except InvalidMediaError as error:
        raise DataLossError(str(error)) from None


def unpacked_size(result: vision_pb2.Result) -> int:
    """Return the size of that file, for a result with an attachment."""
    if (flow := result.flow).encoding == vision_pb2.FLOW_ENCODING_FLOAT16:
        return len(flows.flo_header(flow.width, flow.height)) + 8 * flow.width * flow.height
    return result.attachment.size_bytes


def reattach(result: vision_pb2.Result, file: bytes) -> None:
    """Undo `detach`."""
    if not result.HasField("flow"):
        result.segmentation.label_map = file
    elif result.flow.encoding in FILE_ENCODINGS:
        result.flow.data = file
    elif file.startswith(header := flows.packed_header(result.flow.width, result.flow.height)):
        result.flow.data = file[len(header) :]
    else:
        result.flow.data = FLOW_ENCODERS[result.flow.encoding](flow_in(file, result.flow).flow)
    result.ClearField("attachment")


def is_intact(attachment: vision_pb2.Attachment, file: bytes) -> bool:
    """Return whether a file is the one that was detached."""
    return (len(file), zlib_ng.crc32(file)) == (attachment.size_bytes, attachment.crc32)


def messages_of(name: str, file: bytes, field: int = _FIELD) -> list[bytes]:
    """Return the serialized responses that carry a file, as the `Part` in a field."""
    messages = []
    for start in range(0, len(file), PART_BYTES):
        block = memoryview(file)[start : start + PART_BYTES] if len(file) > PART_BYTES else file
        header = string_field(Part.ITEM_ID_FIELD_NUMBER, name)
        header += number_field(Part.LAST_FIELD_NUMBER, start + PART_BYTES >= len(file))
        header += field_header(Part.DATA_FIELD_NUMBER, len(block))
        messages.append(joined(field_header(field, len(header) + len(block)) + header, [block]))
    return messages


@dataclass(frozen=True, slots=True)
class FilePart:
    """A response's `attachment`."""

    name: str
    data: memoryview
    is_last: bool


def deserializer(response: Any) -> Callable[[bytes], Any]:
    """Return a parser for a class of responses that gives a `FilePart` for an `attachment`."""

    def parse(data: bytes) -> Any:
        if not data.startswith(_TAG):
            return response.FromString(data)
        fields = views_of(views_of(memoryview(data))[_FIELD])
        name = str(fields[Part.ITEM_ID_FIELD_NUMBER], "utf-8")
        return FilePart(name, fields[Part.DATA_FIELD_NUMBER], bool(fields.get(Part.LAST_FIELD_NUMBER)))

    return parse


class FileJoiner:
    """Collects the parts of one stream's files."""

    def __init__(self) -> None:
        self._parts: list[FilePart] = []

    def add(self, part: FilePart) -> list[memoryview]:
        """Return a file's blocks with its last part, and none before. Raises DataLossError if they do not fit."""
        parts = [*self._parts, part]
        if part.name != parts[0].name or len(parts) * PART_BYTES > MAX_RESULT_BYTES:
            raise DataLossError(f"the attachment {parts[0].name[:200]!r} lacks its last part")
        self._parts = [] if part.is_last else parts
        return [each.data for each in parts] if part.is_last else []
