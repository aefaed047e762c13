"""The log as programs read it."""

from __future__ import annotations

import json
import logging

import pytest
from opentelemetry import trace
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, use_span

from zoofleet._serving.telemetry.logs import _Json, _Repeats


def test_a_record_is_one_object_with_the_names_that_it_has() -> None:
    try:
        raise ValueError("two\nlines")
    except ValueError as error:
        fault = (type(error), error, error.__traceback__)
    job = "0" * 32
    record = logging.LogRecord(
        "a.b", logging.WARNING, "", 1, "jobs/%s went from workers/w-1.x to workers/b:\n%s", (job, "x"), fault
    )
    record.item = "street.jpg"
    line = _Json().format(record)
    assert "\n" not in line
    found = json.loads(line)
    assert (found["level"], found["logger"], found["job"], found["worker"]) == ("WARNING", "a.b", job, "w-1.x")
    assert found["item"] == "street.jpg"
    assert found["message"].endswith("workers/b:\nx") and "ValueError: two\nlines" in found["traceback"]
    assert found["time"].endswith("+00:00")


def test_a_record_names_the_trace_that_it_belongs_to(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace, "get_tracer_provider", trace.NoOpTracerProvider)  # the process is traced
    record = logging.LogRecord("a", logging.INFO, "", 1, "x", (), None)
    for flags in (TraceFlags.SAMPLED, TraceFlags.DEFAULT):
        with use_span(NonRecordingSpan(SpanContext(0xA1, 0xB2, is_remote=True, trace_flags=TraceFlags(flags)))):
            found = json.loads(_Json().format(record))
        expected = (f"{0xA1:032x}", f"{0xB2:016x}") if flags else (None, None)
        assert (found.get("trace_id"), found.get("span_id")) == expected


def test_a_warning_that_comes_again_and_again_is_counted() -> None:
    repeats = _Repeats()

    def logged(second: float, message: str = "%s is away", level: int = logging.WARNING) -> str | None:
        record = logging.LogRecord("a", level, "", 1, message, ("Redis",), None)
        record.created = 1e9 + second
        return record.getMessage() if repeats.filter(record) else None

    assert logged(0) == "Redis is away"
    assert [logged(second) for second in (1, 2, 29)] == [None] * 3
    assert logged(3, "%s is full") == "Redis is full"
    assert logged(31) == "Redis is away (repeated 3 times)"
    assert logged(62) == "Redis is away"
    assert [logged(70, level=logging.INFO) for _ in range(2)] == ["Redis is away"] * 2
