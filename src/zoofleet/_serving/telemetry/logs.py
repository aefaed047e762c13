"""The log of a server: lines for people, or JSON for programs that collect them."""

from __future__ import annotations

import json
import logging
import re
from datetime import UTC, datetime
from typing import Final

from zoofleet._wire.tracing import trace_of

__all__ = ["start_log"]

_NAMES: Final = re.compile(r"\b(job|worker)s/([A-Za-z0-9][\w.-]*)")
"""The names of jobs and workers in a message."""


_REPEAT_SECONDS: Final = 30.0
"""How long a warning that was logged is left out when it comes again."""

_REMEMBERED: Final = 1000
"""Warnings that are known, after which all are forgotten."""


class _Repeats(logging.Filter):
    """Keeps what says the same many times a second, as where Redis is away, from burying the rest of the log."""

    def __init__(self) -> None:
        super().__init__()
        self._logged: dict[tuple[str, str], tuple[float, int]] = {}  # when last, and how often it was left out since

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING or record.exc_info:
            return True
        key = (record.name, record.getMessage())
        last, left_out = self._logged.get(key, (0.0, 0))
        if record.created - last < _REPEAT_SECONDS:
            self._logged[key] = last, left_out + 1
            return False
        if len(self._logged) >= _REMEMBERED:
            self._logged.clear()
        self._logged[key] = record.created, 0
        if left_out:
            record.msg, record.args = f"{key[1]} (repeated {left_out} times)", None
        return True


class _Json(logging.Formatter):
    """Writes a record as an object on one line.

    It has the first job and the first worker that it names as fields, the item that it is about, and the trace of the
    call that writes it.
    """

    def format(self, record: logging.LogRecord) -> str:
        message = record.getMessage()
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "message": message,
        }
        for kind, name in _NAMES.findall(message):
            line.setdefault(kind, name)
        if hasattr(record, "item"):
            line["item"] = record.item
        if trace := trace_of():
            _, line["trace_id"], line["span_id"], _ = trace.split("-")
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line, ensure_ascii=False)


def start_log(kind: str) -> None:
    """Write the log to stderr from now on, as `text` or as `json`."""
    handler = logging.StreamHandler()
    plain = logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    handler.setFormatter(_Json() if kind == "json" else plain)
    handler.addFilter(_Repeats())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    logging.getLogger("azure").setLevel(logging.WARNING)  # it logs the headers of every request
