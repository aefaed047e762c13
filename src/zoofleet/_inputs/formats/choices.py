"""What a job chooses from its manifest, and what reading finds out: the types of columns, and warnings."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Sequence
from datetime import date, datetime
from typing import Any, Final

from zoofleet._inputs.formats.columns import normalized, positions
from zoofleet._media.discovery import FileKind
from zoofleet._values.columns import Column, json_value
from zoofleet.errors import InvalidArgumentError
from zoofleet.v1 import jobs_pb2, vision_pb2

MAX_COLUMN_BYTES: Final = 64 * 1024
"""Maximum size of an item's pass-through values."""

NULLS: Final = frozenset({"", "na", "n/a", "#n/a", "<na>", "nan", "nat", "none", "null", "\\n"})
"""How pandas, R, spreadsheets and databases write a missing value, in lower case."""

_MAX_COLUMNS: Final = 64
_MAX_NAME: Final = 256
_MAX_WARNINGS: Final = 10
_SPAN_COLUMN: Final = re.compile(
    r"(time|t|clip|segment|frame)?(start|begin|end|stop)(time|timestamp|frame)?\W?(s|ms|secs?|seconds?)?\W?"
)
"""The normalized names of columns that select a part of a video, such as `time_start` in Kinetics."""

_BOOLS: Final = {"true": True, "false": False, "1": True, "0": False}


class ChoiceError(InvalidArgumentError):
    """An option does not fit the manifest, or one is needed."""


class Choices:
    """The options of one job, and its findings so far.

    Args:
        job: the job's spec; None for no options.
        warnings: those of the schedulers that have read the manifest before.
        table_version: the version of a Delta table that they have read.

    Attributes:
        wanted: the kind of the files that are items.
        image_column: the column with the images or their URIs; empty to detect it.
        suffixes: the suffixes of the tar members that are items, in lower case; empty for all.
        columns: the pass-through columns.
        seen: the names of those that some JSON entry has, if only as null.
        warnings: notes on unused parts of the manifest.
        table_version: the version that the job reads; None unless its manifest is known to be a Delta table.

    Raises:
        InvalidArgumentError: an option is malformed.
    """

    def __init__(
        self, job: jobs_pb2.Job | None = None, warnings: Iterable[str] = (), table_version: int | None = None
    ) -> None:
        job = job or jobs_pb2.Job()
        takes_videos = any(task.HasField("video") or task.HasField("classify_clip") for task in job.tasks)
        self.wanted = FileKind.VIDEO if takes_videos else FileKind.IMAGE
        self.image_column = job.image_column
        self.suffixes = [each.strip(" .").lower() for each in job.member_suffix.split(",") if job.member_suffix]
        self.columns = [Column.from_proto(each) for each in job.columns]
        self.seen: set[str] = set()
        self.warnings = list(warnings)
        self.table_version = table_version
        names = self.names
        if len(names) > _MAX_COLUMNS or len(set(names)) < len(names):
            raise InvalidArgumentError(f"columns are {listed(names)}; accepted: up to {_MAX_COLUMNS} different names")
        for name in (*names, *self.suffixes, *filter(None, (job.image_column, job.member_suffix))):
            if not 0 < len(name) <= _MAX_NAME:
                raise InvalidArgumentError(f"column or suffix {name[:80]!r}; accepted: 1 to {_MAX_NAME} characters")

    @property
    def names(self) -> list[str]:
        """The names of the pass-through columns."""
        return [column.name for column in self.columns]

    @property
    def is_set(self) -> bool:
        """Whether the job has any option."""
        return bool(self.image_column or self.suffixes or self.columns)

    @property
    def is_typed(self) -> bool:
        """Whether all columns have their types."""
        return all(column.type for column in self.columns)

    @property
    def findings(self) -> str:
        """The types, warnings and version as `JobRecord` parses them; empty if there are none."""
        types = [column.to_proto().type for column in self.columns]
        version = {} if self.table_version is None else {"table_version": self.table_version}
        found = {"types": types, "warnings": self.warnings, **version}
        return json.dumps(found) if any(types) or self.warnings or version else ""

    def warn(self, text: str) -> None:
        """Add a warning unless the job has it."""
        if len(self.warnings) < _MAX_WARNINGS and text not in self.warnings:
            self.warnings.append(text)

    def warn_of_spans(self, names: Iterable[str]) -> None:
        """Warn if a list of videos has start or end columns. They are not applied: its files may already be trimmed."""
        if self.wanted is FileKind.VIDEO and (spans := [n for n in names if _SPAN_COLUMN.fullmatch(normalized(n))]):
            self.warn(f"each video is analyzed whole, regardless of {listed(spans)}; to analyze parts, trim the files")

    def require_none(self, manifest: str, *, columns: bool = False, image: bool = False, suffix: bool = False) -> None:
        """Raise ChoiceError if one of these options is set, since it does not apply to the kind of `manifest`."""
        for option, value in (
            ("--column", columns and self.names),
            ("--image-column", image and self.image_column),
            ("--member-suffix", suffix and self.suffixes),
        ):
            if value:
                shown = repr(value) if isinstance(value, str) else listed(value)
                raise ChoiceError(f"{option} {shown} does not apply to {manifest}")

    def settle(self, types: Iterable[str] | None = None) -> None:
        """Give the columns that have no type yet these ones; `string` if None."""
        types = ["string"] * len(self.columns) if types is None else types
        self.columns = [Column(each.name, each.type or kind) for each, kind in zip(self.columns, types, strict=True)]

    def encode(self, values: Sequence[object], *, is_json: bool = False) -> bytes:
        """Return an item's values as a serialized `Source`. Unless they are from JSON, text may hold a `json` value.

        Raises:
            ValueError: a value does not fit its column's type, or the values are too large.
        """
        source = vision_pb2.Source()
        for column, value in zip(self.columns, values, strict=True):
            if isinstance(value, ValueError):
                raise value
            try:
                given = _from_text(value) if column.type == "json" and not is_json else value
                source.columns.add(name=column.name, **_field(column.type, given))
            except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
                raise ValueError(
                    f"column {column.name!r} is {repr(value)[:80]}, which does not fit its type, {column.type}; choose "
                    f"another, as in --column {column.name}:json"
                ) from None
        if (size := source.ByteSize()) > MAX_COLUMN_BYTES:
            raise ValueError(f"its pass-through columns have {size} bytes; accepted: at most {MAX_COLUMN_BYTES}")
        return source.SerializeToString()


def listed(names: Iterable[str]) -> str:
    """Return names as a message shows them."""
    return ", ".join(repr(name[:80]) for name in names)[:500]


def position_of(name: str, names: Sequence[str], option: str) -> int:
    """Return the position of the column that an option names: exactly, or else without case and punctuation.

    Raises:
        ChoiceError: there is no such column, or several.
    """
    found = [place for place, each in enumerate(names) if each == name]
    found = found or [place for place, each in enumerate(names) if normalized(each) == normalized(name)]
    if len(found) != 1:
        raise ChoiceError(f"{option} {name!r} matches {len(found)} columns; accepted: one of {listed(names)}")
    return found[0]


def field_positions(names: Sequence[str], choices: Choices) -> dict[str, int]:
    """Return the position of each field's column, and warn of unused columns of URIs. Raises as `position_of`."""
    choices.warn_of_spans(names)
    found = positions(names)
    if choices.image_column:
        return found | {"uri": position_of(choices.image_column, names, "--image-column")}
    others = [name for place, name in enumerate(names) if place != found.get("uri") and "uri" in positions([name])]
    if unused := [name for name in others if name not in choices.names]:
        choices.warn(
            f"read column {names[found['uri']]!r} and did not use {listed(unused)}; choose with --image-column"
        )
    return found


def type_of(value: object) -> str:
    """Return the type of a JSON value; empty for null, and `list` for a list without values."""
    if isinstance(value, list):
        element = common_type({"json" if isinstance(each, list) else type_of(each) for each in value})
        return "list" if not element else f"{element}_list" if element in ("string", "int", "float") else "json"
    if type(value) is int:
        return "int" if -(2**63) <= value < 2**63 else "json"
    return {type(None): "", bool: "bool", float: "float", str: "string"}.get(type(value), "json")


def common_type(types: set[str]) -> str:
    """Return the type that holds values of all these results of `type_of`; empty if all are null."""
    types = types - {""}
    if any(each.endswith("_list") for each in types):
        types -= {"list"}
    if types in ({"int", "float"}, {"int_list", "float_list"}):
        return min(types)
    return "" if not types else types.pop() if len(types) == 1 and "list" not in types else "json"


def _from_text(value: object) -> object:
    """Return the value that a text holds as JSON, or else the value itself."""
    try:
        return (json.loads(value) if value else None) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        return value


def _field(kind: str, value: Any) -> dict[str, Any]:
    """Return the field of `ColumnValue` for a value, which is converted only if nothing is lost."""
    if isinstance(value, str) and kind not in ("string", "json"):
        text = value.strip().lower()
        is_missing = not value if kind == "bytes" else text in NULLS and (kind, text) != ("float", "nan")
    else:
        is_missing = isinstance(value, float) and math.isnan(value) and kind != "float"
    if value is None or is_missing:
        return {}
    if kind.endswith("_list"):
        values = json.loads(value) if isinstance(value, str) else value
        if not isinstance(values, list):
            raise TypeError
        convert = _CONVERTERS[kind.removesuffix("_list")]
        return {"json_value": json.dumps([None if each is None else convert(each) for each in values])}
    return {f"{kind}_value": _CONVERTERS[kind](value)}


def _string(value: Any) -> str:
    if isinstance(value, bytes):
        return value.decode()
    plain = json_value(value)
    text = plain if isinstance(plain, str) else json.dumps(plain, ensure_ascii=False)
    text.encode()  # raises for bytes that were not UTF-8
    return text


def _int(value: Any) -> int:
    if isinstance(value, str):
        whole, _, fraction = value.strip().partition(".")  # pandas writes integers with gaps as `3.0`
        value = None if fraction.strip("0") else int(whole)
    if int(value) != value or not -(2**63) <= value < 2**63:
        raise ValueError
    return int(value)


def _float(value: Any) -> float:
    if isinstance(value, int) and float(value) != value:
        raise ValueError
    return float(value)


def _json(value: Any) -> str:
    text = json.dumps(json_value(value), ensure_ascii=False, separators=(",", ":"))
    text.encode()
    return text


def _instance(kind: type, parse: Callable[[str], Any]) -> Callable[[Any], Any]:
    def convert(value: Any) -> Any:
        value = parse(value) if isinstance(value, str) else value
        if type(value) is not kind:
            raise TypeError
        return value

    return convert


_CONVERTERS: Final[dict[str, Callable[[Any], Any]]] = {
    "string": _string,
    "int": _int,
    "float": _float,
    "bool": lambda value: _BOOLS[str(value).strip().lower()],
    "bytes": _instance(bytes, str.encode),
    "timestamp": _instance(datetime, datetime.fromisoformat),
    "date": lambda value: _instance(date, date.fromisoformat)(value).isoformat(),
    "json": _json,
}
