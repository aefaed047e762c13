"""Metrics for Prometheus over HTTP, at an address of their own.

A server counts in plain numbers while it works, and makes metrics of them when somebody asks. What clients can make up
endless names for, such as tenants, has a bounded number of series: those beyond share one, named `OTHER`.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import math
import platform
import socket
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import TimeoutError as FutureTimeoutError
from socketserver import ThreadingMixIn
from typing import Any, Final, TypeAlias
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, ProcessCollector, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

import zoofleet
from zoofleet._serving.telemetry.histograms import OTHER, Buckets
from zoofleet._wire.address import listening_socket
from zoofleet.errors import UnavailableError, ZoofleetError

__all__ = ["MetricsServer", "build_info", "counter", "gauge", "histogram", "with_most"]

_log: Final = logging.getLogger(__name__)

_READ_SECONDS: Final = 8.0
"""How long the metrics may take to be read, less than the 10 s after which Prometheus gives up by default."""

_IDLE_SECONDS: Final = 10.0
"""How long a connection may say nothing."""

_CONNECTIONS: Final = 8
"""Most connections at once. Each has a thread, and whoever reaches the port may open them."""

Values: TypeAlias = Mapping[Any, float] | float
"""A number, or one for each value of the label, or for each tuple of values where there are several labels."""


def with_most(
    values: Mapping[str, float], limit: int, join: Callable[[Iterable[float]], float] = sum
) -> dict[str, float]:
    """Return the `limit` largest values, and what `join` makes of all others under `OTHER`."""
    if len(values) <= limit:
        return dict(values)
    kept = dict(heapq.nlargest(limit, values.items(), key=lambda item: item[1]))
    return {**kept, OTHER: join(value for name, value in values.items() if name not in kept)}


def gauge(name: str, text: str, values: Values, *labels: str) -> Metric:
    """Return a gauge."""
    return _filled(GaugeMetricFamily(name, text, labels=labels), values)


def counter(name: str, text: str, values: Values, *labels: str) -> Metric:
    """Return a counter. Its name ends with `_total`."""
    return _filled(CounterMetricFamily(name, text, labels=labels), values)


def histogram(name: str, text: str, values: Mapping[tuple[str, ...], Buckets], *labels: str) -> Metric:
    """Return a histogram for each value of its labels."""
    family = HistogramMetricFamily(name, text, labels=labels)
    for label, buckets in values.items():
        cumulative, total = buckets.read()
        family.add_metric(
            label, [("+Inf" if bound == math.inf else str(float(bound)), count) for bound, count in cumulative], total
        )
    return family


def build_info(program: str, **more: str) -> Metric:
    """Return what tells which build of a program runs, as a gauge that is 1."""
    labels = {"program": program, "version": zoofleet.__version__, "python": platform.python_version(), **more}
    return gauge("zoofleet_build_info", "Build information; always 1.", {tuple(labels.values()): 1}, *labels)


def _filled(family: Any, values: Values) -> Metric:
    for labels, value in values.items() if isinstance(values, Mapping) else [((), values)]:
        family.add_metric([labels] if isinstance(labels, str) else labels, value)
    metric: Metric = family
    return metric


class MetricsServer(Collector):
    """Serves metrics until it is closed. Must be made in the event loop that `read` runs in.

    Args:
        address: host:port to listen on; port 0 takes a free one.
        read: returns the metrics as they are now. It is called in the event loop whenever somebody asks.

    Attributes:
        address: the host:port at which it listens.

    Raises:
        UnavailableError: the address is taken, or is not one of this machine.
    """

    def __init__(self, address: str, read: Callable[[], Awaitable[Iterable[Metric]]]) -> None:
        self._loop = asyncio.get_running_loop()
        self._read = read
        registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        # Without `describe`, so that nothing is read before somebody asks.
        registry.register(self)
        try:
            self._server = _Server(listening_socket(address))
        except (OSError, OverflowError) as error:
            raise UnavailableError(f"cannot serve metrics on {address}: {error}") from None
        self._server.set_app(self._answering(make_wsgi_app(registry)))
        self.address = f"{address.rpartition(':')[0]}:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, name="metrics", daemon=True).start()
        _log.info("metrics at http://%s/metrics", self.address)

    def collect(self) -> Iterable[Metric]:
        """Read the metrics, in the thread of a connection."""
        future = asyncio.run_coroutine_threadsafe(self._gather(), self._loop)
        try:
            return future.result(_READ_SECONDS)
        finally:
            future.cancel()

    async def close(self) -> None:
        """Listen no more."""
        await asyncio.to_thread(self._server.shutdown)
        self._server.server_close()

    async def _gather(self) -> Sequence[Metric]:
        return list(await self._read())

    @staticmethod
    def _answering(app: Callable[..., Any]) -> Callable[..., Any]:
        """Have a scrape fail, as Prometheus must see it, where the metrics cannot be read."""

        def answer(environ: Any, start_response: Any) -> Any:
            try:
                return app(environ, start_response)
            except (FutureTimeoutError, RuntimeError, ZoofleetError) as error:  # RuntimeError: the loop is closed
                _log.warning("cannot collect metrics: %s", str(error) or type(error).__name__)
                start_response("503 Service Unavailable", [("Content-Type", "text/plain")])
                return [b"the server is too busy, or ends\n"]

        return answer


class _Server(ThreadingMixIn, WSGIServer):
    """A thread for each connection, up to a limit; further ones are closed at once."""

    daemon_threads = True

    def __init__(self, listener: socket.socket) -> None:
        self._room = threading.BoundedSemaphore(_CONNECTIONS)
        super().__init__(listener.getsockname(), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.server_name, self.server_port = listener.getsockname()[:2]
        self.setup_environ()

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._room.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._room.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Say nothing of connections that break."""


class _Handler(WSGIRequestHandler):
    timeout = _IDLE_SECONDS

    def log_message(self, *_: Any) -> None:
        """Log no requests."""
