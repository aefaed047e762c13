"""Records the stages of an item's run as tracing spans."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from zoofleet._wire.tracing import begin_span, end_span, trace_of
from zoofleet.worker.engine.fair_queue import Entry

__all__ = ["ItemTrace", "traced_item"]


class ItemTrace:
    """Records the stages and the error of one item.

    Args:
        parent: the trace context of the item's span; empty if the item is not sampled.

    Attributes:
        error: the code of the error that the item ended with; empty for none.
    """

    def __init__(self, parent: str) -> None:
        self._parent = parent
        self.error = ""

    def ran(self, entry: Entry, encoding: float) -> None:
        """Write the spans of an item that has run.

        Args:
            entry: the item's entry in the device's queue, which has the times of its stages.
            encoding: the monotonic time in seconds at which encoding its result began.
        """
        now, now_ns = time.monotonic(), time.time_ns()
        began, ended = entry.forward
        for stage, start, end in (
            ("decode", entry.queued - entry.decode_seconds, entry.queued),
            ("wait", entry.queued, began),
            ("forward", began, ended),
            ("encode", encoding, now),
        ):
            span = begin_span(stage, self._parent, {}, start=now_ns - round((now - start) * 1e9))
            if span is not None:
                span.end(now_ns - round((now - end) * 1e9))


@contextmanager
def traced_item(model: str, parent: str) -> Iterator[ItemTrace]:
    """Record the `with` block as an item's span, which is named `run`.

    Args:
        model: the model's name.
        parent: the parent span's context, in the W3C `traceparent` format.
    """
    span = begin_span("run", parent, {"zoofleet.model": model})
    trace = ItemTrace(trace_of(span) if span is not None else "")
    try:
        yield trace
    except BaseException as error:
        trace.error = type(error).__name__
        raise
    finally:
        end_span(span, trace.error)
