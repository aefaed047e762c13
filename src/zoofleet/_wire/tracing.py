"""OpenTelemetry tracing: creates spans for calls, and propagates the trace context between processes.

OpenTelemetry is imported only if the process already uses it, either as a traced application or after `start_tracing`.
Spans record the method, model, job, worker and outcome. They never record request data or error messages, which may
quote that data.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, TypeAlias

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Span

__all__ = [
    "TRACEPARENT",
    "TraceMetadata",
    "begin_span",
    "client_span",
    "end_span",
    "forwarded_trace",
    "is_traced",
    "start_tracing",
    "trace_of",
]

_log: Final = logging.getLogger(__name__)

TRACEPARENT: Final = "traceparent"
"""The key of W3C's trace context in a call's metadata."""

_HEADERS: Final = (TRACEPARENT, "tracestate")

_NAME: Final = "zoofleet"
"""The tracer's name (its instrumentation scope), which OpenTelemetry requires."""

TraceMetadata: TypeAlias = tuple[tuple[str, str], ...]
"""gRPC metadata that propagates a trace. It is empty if there is no trace, or the trace is not sampled."""


def start_tracing(program: str) -> None:
    """Configure OpenTelemetry from its environment variables. Does nothing unless they enable tracing.

    Args:
        program: the service name to use if the environment sets none.
    """
    names = os.environ.get("OTEL_TRACES_EXPORTER", "")
    if not names and any(os.environ.get(f"OTEL_EXPORTER_OTLP_{of}ENDPOINT") for of in ("", "TRACES_")):
        names = "otlp"
    if names in ("", "none") or os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true":
        return
    try:
        from opentelemetry import trace
        from opentelemetry.sdk.resources import SERVICE_NAME, OTELResourceDetector, Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
    except ImportError as error:  # platforms set these variables for every program, so do not fail
        _log.warning(
            "tracing is disabled although OTEL_ variables are set: %s; run pip install '.[tracing]' in a clone of "
            "Zoofleet",
            error,
        )
        return
    if not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return  # already configured, for example by `opentelemetry-instrument`
    exporters = [exporter for name in names.split(",") if (exporter := _exporter(name.strip())) is not None]
    if not exporters:
        return
    named = OTELResourceDetector().detect().attributes.get(SERVICE_NAME, program)
    provider = TracerProvider(resource=Resource.create({SERVICE_NAME: named}))
    for exporter in exporters:
        provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)


def _exporter(name: str) -> Any:
    """Create the exporter for a name in `OTEL_TRACES_EXPORTER`. Return None if its package is not installed."""
    from importlib.metadata import entry_points  # a top-level import would slow every command's start

    if name == "otlp":
        of_all = os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
        protocol = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", of_all)
        name = "otlp_proto_grpc" if protocol == "grpc" else "otlp_proto_http"
    found = entry_points(group="opentelemetry_traces_exporter", name=name)
    if not found:
        _log.warning("trace exporter %r is unavailable; install the OpenTelemetry package that provides it", name)
        return None
    return next(iter(found)).load()()


def _api() -> Any:
    """Return the module `opentelemetry.trace` if this process is traced, else None.

    It is not enough that the module is imported, because redis-py imports it whenever it is installed.
    """
    api: Any = sys.modules.get("opentelemetry.trace")
    try:
        return None if api is None or isinstance(api.get_tracer_provider(), api.ProxyTracerProvider) else api
    except (AttributeError, NameError):  # another thread is still importing it, so no provider has been set
        return None


def is_traced() -> bool:
    """Return whether this process may write spans."""
    return _api() is not None


def begin_span(name: str, parent: str, attributes: Mapping[str, str | int], *, start: int | None = None) -> Span | None:
    """Start a span that continues a trace from another process.

    Args:
        name: the span's name, which must have low cardinality.
        parent: the trace's context as `trace_of` returns it; empty for none.
        attributes: the span's attributes, with OpenTelemetry's standard names or the prefix `zoofleet.`.
        start: the start time in nanoseconds since the epoch. None for now.

    Returns:
        The span, to pass to `end_span`. None if `parent` is empty or invalid, or this process is not traced.
    """
    if not parent or (api := _api()) is None:
        return None
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    context = TraceContextTextMapPropagator().extract({TRACEPARENT: parent})
    if not api.get_current_span(context).get_span_context().is_valid:
        return None
    span: Span = api.get_tracer(_NAME).start_span(name, context, attributes=attributes, start_time=start)
    return span


def end_span(span: Span | None, error: str = "") -> None:
    """End a span unless it is None. `error` is the class name or code of the error, or empty on success."""
    if span is None:
        return
    if error:
        span.set_attribute("error.type", error)
        span.set_status(sys.modules["opentelemetry.trace"].StatusCode.ERROR)
    span.end()


@contextmanager
def client_span(method: str, model: str = "") -> Iterator[TraceMetadata]:
    """Trace a call that a client makes in the block, as part of the caller's trace if there is one.

    The span is not made current, because the block may be in a generator, whose steps run in different contexts.

    Args:
        method: the method's full name, such as `zoofleet.v1.Vision/Classify`.
        model: the model to run; empty if there are several.

    Yields:
        The metadata for the call.
    """
    api = _api()
    if api is None:
        yield ()
        return
    attributes = {"rpc.system.name": "grpc", "rpc.method": method} | ({"zoofleet.model": model} if model else {})
    span = api.get_tracer(_NAME).start_span(method, kind=api.SpanKind.CLIENT, attributes=attributes)
    error = ""
    try:
        yield _carry(api, api.set_span_in_context(span))
    except Exception as raised:
        error = type(raised).__name__
        raise
    finally:
        end_span(span, error)


def _carry(api: Any, context: Context | None = None) -> TraceMetadata:
    """Return the metadata that propagates a trace context, by default the current one."""
    if not api.get_current_span(context).get_span_context().trace_flags.sampled:
        return ()
    from opentelemetry import propagate

    carrier: dict[str, str] = {}
    propagate.inject(carrier, context)
    return tuple(carrier.items())


def forwarded_trace(metadata: Iterable[tuple[str, Any]] | None) -> TraceMetadata:
    """Return the metadata that propagates the trace of an incoming call to the next server.

    Args:
        metadata: the incoming call's metadata. If this process is not traced, its trace headers are forwarded as is.
    """
    if (api := _api()) is not None:
        return _carry(api)
    return tuple((key, str(value)) for key, value in metadata or () if key in _HEADERS)


def trace_of(span: Span | None = None) -> str:
    """Return the context of a span, or of the current one, as W3C's `traceparent`; empty if it is not sampled."""
    if (api := _api()) is None:
        return ""
    context = (span or api.get_current_span()).get_span_context()
    if not context.trace_flags.sampled:
        return ""
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
