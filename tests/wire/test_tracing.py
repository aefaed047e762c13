"""What spans say, and how a trace goes from one process to the next."""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Iterator
from importlib.util import module_from_spec

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from zoofleet._wire.tracing import begin_span, client_span, end_span, forwarded_trace, is_traced, trace_of
from zoofleet.errors import InvalidMediaError

PARENT = f"00-{0xA1:032x}-{0xB2:016x}-01"


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    """The spans that this process has written; it is traced for the time of the test."""
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    yield exporter
    provider.shutdown()


def test_a_process_without_traces_passes_them_on() -> None:
    with client_span("zoofleet.v1.Vision/Classify") as metadata:
        assert metadata == ()
    assert begin_span("run", PARENT, {}) is None and trace_of() == ""
    given = (("authorization", "secret"), ("traceparent", PARENT), ("tracestate", "a=b"))
    assert forwarded_trace(given) == given[1:]


def test_a_span_has_the_class_of_an_error_and_not_its_words(spans: InMemorySpanExporter) -> None:
    with pytest.raises(InvalidMediaError), client_span("zoofleet.v1.Vision/Classify", "resnet50") as metadata:
        raise InvalidMediaError("secret.jpg")
    (span,) = spans.get_finished_spans()
    assert span.attributes is not None and span.attributes["error.type"] == "InvalidMediaError"
    assert "secret" not in span.to_json() and not span.events
    ((key, value),) = metadata
    assert key == "traceparent" and f"{span.context.span_id:016x}" in value


def test_servers_go_on_with_traces_and_begin_none(spans: InMemorySpanExporter) -> None:
    for nonsense in ("", "x", "00-0-0-01", f"00-{0:032x}-{0xB2:016x}-01"):
        assert begin_span("run", nonsense, {}) is None
    unsampled = begin_span("run", PARENT[:-1] + "0", {})
    assert trace_of(unsampled) == ""
    end_span(unsampled)
    assert not spans.get_finished_spans()
    end_span(begin_span("run", PARENT, {}))
    (span,) = spans.get_finished_spans()
    assert span.parent is not None and (span.context.trace_id, span.parent.span_id) == (0xA1, 0xB2)


def test_a_process_is_untraced_at_every_step_of_importing_opentelemetry(monkeypatch):
    """Google's storage client imports it in a thread, while calls are served."""
    module = module_from_spec(trace.__spec__)
    monkeypatch.setitem(sys.modules, trace.__name__, module)
    for statement in ast.parse(inspect.getsource(trace)).body:
        assert not is_traced()
        exec(compile(ast.Module([statement], []), trace.__file__, "exec"), vars(module))
    module.set_tracer_provider(TracerProvider(shutdown_on_exit=False))
    assert is_traced()
