"""JSON Lines: the format of `results.jsonl` and of printed results, and the default of outputs."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, BinaryIO, Final

from zoofleet._formats.base import Format, Layout
from zoofleet._formats.identity import Entry
from zoofleet._formats.records import rfc3339
from zoofleet.errors import InvalidArgumentError

_MAX_LINE_BYTES: Final = 1 << 29
_OUTCOME_START: Final = re.compile(rb',"task_digest":"\w+"(?=,"task":)')

_RAW_IN_JSON: Final = re.compile(r"[\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Characters that `json` leaves unescaped although they control terminals, end lines, or are not valid UTF-8."""

_encode: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=rfc3339).encode


def json_line(record: object) -> str:
    """Return a record as one line of JSON, with times in RFC 3339 and its line end. It is safe to print."""
    text = _encode(record)
    if not text.isascii() or "\x7f" in text:
        text = _RAW_IN_JSON.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
    return text + "\n"


class JsonLines(Format):
    """One record per line."""

    suffix = "jsonl"

    def encode(self, records: Iterable[Mapping[str, Any]], layout: Layout, number: int = 0) -> dict[str, bytes]:
        """Return the part."""
        return {self.part_names(number)[0]: b"".join(json_line(record).encode() for record in records)}

    def read(self, file: BinaryIO, name: str) -> Iterator[Entry]:
        """Yield the results, except for an incomplete last line, which a run leaves that is killed or still writing."""
        for number, line in enumerate(iter(lambda: file.readline(_MAX_LINE_BYTES), b""), 1):
            try:
                yield from entries_of(line)
            except ValueError as error:
                is_partial = isinstance(error, json.JSONDecodeError | UnicodeError) and len(line) < _MAX_LINE_BYTES
                is_torn = is_partial and re.fullmatch(rb'\{("[^\r\n]*)?', line)
                if line.strip() and not is_torn:
                    raise InvalidArgumentError(f"line {number} of {name} is not a result") from None


def entries_of(line: bytes) -> list[Entry]:
    """Return the results in a line of JSON Lines: one, or those of a frame in `results.jsonl`.

    Raises:
        ValueError: the line is not a result.
    """
    # The identifying keys come first, and what follows them may be many kilobytes of numbers.
    if line.startswith(b'{"item":"') and line.endswith(b"}\n") and (found := _OUTCOME_START.search(line)):
        line = line[: found.end()] + b"}"
    try:
        record = json.loads(line.decode("utf-8-sig") if line.startswith(b"\xef") else line.decode())
        if "results" in record:
            frame = {"video": record["video"], "frame": record.get("frame")}
            return [Entry.of(result | frame) for result in record["results"]]
        return [Entry.of(record)]
    except (KeyError, TypeError, AttributeError, RecursionError, OverflowError):
        raise ValueError("not a result") from None
