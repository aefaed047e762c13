"""Limits the number of fields in a serialized message before it is parsed.

protobuf allocates about 50 bytes for each nested message, which can be as small as 2 bytes on the wire, so parsing 64
MiB could take gigabytes. Legitimate messages are large only because of a few long fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from zoofleet.errors import InvalidArgumentError

__all__ = ["check_fields"]

_MOST_FIELDS: Final = 100_000
"""Maximum fields in a message, including nested ones. Video segments have the most, with a message for each packet."""

_VARINT_BYTES_PER_FIELD: Final = 64
"""Bytes of packed varints that count as one field. Each byte can be a number that takes 8 bytes, and time, to parse."""

_VARINTS: Final = frozenset(
    {
        FieldDescriptor.CPPTYPE_INT32,
        FieldDescriptor.CPPTYPE_INT64,
        FieldDescriptor.CPPTYPE_UINT32,
        FieldDescriptor.CPPTYPE_UINT64,
        FieldDescriptor.CPPTYPE_BOOL,
        FieldDescriptor.CPPTYPE_ENUM,
    }
)

_FIXED: Final = {1: 8, 5: 4}
"""The size in bytes of each fixed-width wire type (https://protobuf.dev/programming-guides/encoding)."""


def check_fields(data: bytes, kind: Descriptor) -> None:
    """Raise InvalidArgumentError if a serialized message of type `kind` has too many fields to parse safely."""
    try:
        left = _count_down(data, 0, len(data), kind, _MOST_FIELDS)
    except IndexError:
        raise InvalidArgumentError(f"a message of {len(data)} bytes that ends within a number") from None
    if left < 0:
        raise InvalidArgumentError(
            f"a message of {len(data)} bytes with more than {_MOST_FIELDS} fields, "
            f"or {_MOST_FIELDS * _VARINT_BYTES_PER_FIELD} numbers"
        )


def _count_down(data: bytes, at: int, end: int, kind: Descriptor, left: int) -> int:
    """Return `left` minus the number of fields in the message `data[at:end]`, including nested ones.

    Counting stops as soon as the result is negative.
    """
    parts = _nested_types(kind)
    while at < end and left >= 0:
        left -= 1
        tag, at = _number(data, at)
        wire_type = tag & 7
        if wire_type == 2:
            size, at = _number(data, at)
            if size and tag >> 3 in parts:
                within = parts[tag >> 3]
                if within is None:
                    left -= min(size, end - at) // _VARINT_BYTES_PER_FIELD
                else:
                    left = _count_down(data, at, min(at + size, end), within, left)
            at += size
        elif wire_type == 0:
            _, at = _number(data, at)
        elif wire_type in _FIXED:
            at += _FIXED[wire_type]
        else:
            raise InvalidArgumentError(f"a message with a field of wire type {wire_type}; accepted: 0, 1, 2 and 5")
    return left


@cache
def _nested_types(kind: Descriptor) -> Mapping[int, Descriptor | None]:
    """Map a message's field numbers to the type of each nested message, or to None for varint fields.

    Other scalar fields are omitted, and so are nested types with only singular scalar fields, because their contents
    cannot multiply the memory that parsing needs. Each counts as one field.
    """
    return {
        field.number: field.message_type
        for field in kind.fields
        if field.cpp_type in _VARINTS or (field.message_type is not None and _has_parts(field.message_type))
    }


def _has_parts(kind: Descriptor) -> bool:
    return any(field.is_repeated or field.message_type is not None for field in kind.fields)


def _number(data: bytes, at: int) -> tuple[int, int]:
    """Return the varint at offset `at`, and the offset after it."""
    value = data[at]
    at += 1
    if value < 128:
        return value, at
    value, shift = value & 127, 7
    while (byte := data[at]) > 127:
        value |= (byte & 127) << shift
        at, shift = at + 1, shift + 7
        if shift > 63:
            raise IndexError
    return value | byte << shift, at + 1
