"""Decides what becomes of a job's item when its web server or bucket is unavailable.

Each host has one state per job, and one time limit that the schedulers keep for all workers (`CheckHosts`):

- If the host's last readable file is still readable, only this URL fails. Its item uses its retries.
- If the host has worked, its items wait without using retries, for up to the scheduler's `load_timeout`.
- If it has never worked, a few items use their retries. More items wait together for a shorter time.

While items wait, only an occasional one repeats its request. After the limit, they fail with `HostDownError` until such
a request succeeds. Failures of some URLs say little about the others, so a host that sends HTTP responses also gets
every URL's first request, and a last one after the limit. An unreachable proxy counts as a host of its own.
"""

from __future__ import annotations

import asyncio
import math
import random
import re
import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final, TypeAlias

from zoofleet._inputs.file_views import inspect
from zoofleet._storage.calls import progress, wait_for
from zoofleet._storage.storage import Storage
from zoofleet._storage.uris import host_of, shown
from zoofleet.errors import HostDownError, ProxyUnavailableError, ThrottledError, ZoofleetError
from zoofleet.v1 import files_pb2

CheckHosts: TypeAlias = Callable[[files_pb2.CheckHostsRequest], Awaitable[files_pb2.CheckHostsResponse]]

_PROXY: Final = "proxy"

_RETRY_ADVICE: Final = re.compile(r"; retry in \d+ s$")

_MAX_HOSTS: Final = 4096
"""Maximum hosts that are remembered per job. The one that was used least recently is dropped first."""

_MANY_FILES: Final = 8
"""The number of different files that must fail in a row before a host that has never worked counts as down."""

_MAX_ITEM_DELAY: Final = 30.0
_MAX_REQUEST_DELAY: Final = 10.0
"""Maximum backoff in seconds of a waiting item, and between two requests to a host that is down."""

_PROBE_SECONDS: Final = 2.0
"""Maximum seconds for which the outcome of reading a host's last readable file again is cached.

A success is cached only for as long as that file has been probed, so that an outage is noticed at once unless many
URLs have failed before it. The default retries of an item last longer than this.
"""

_MAX_ANSWERS: Final = 32_768
"""Maximum failed URIs that are remembered per job. A scheduler lets fewer items wait."""

_REPORT_SECONDS: Final = 0.1
"""Seconds for which reports are collected before they are sent in one call."""

_WORKING_REPORT_SECONDS: Final = 20.0
"""Interval at which a working host is reported. That restarts its time limit, also on workers that cannot reach it."""

_MAX_WORKING_HOSTS: Final = 64
"""Maximum working hosts per call. A list from a web crawl has too many to report them all."""


@dataclass(slots=True)
class _Outage:
    """A host's current outage. Times are `time.monotonic()`.

    Attributes:
        answer: the last error, without its URI.
        responds: whether that error was an HTTP status, other than a request to wait.
        since: when the host began to fail.
        until: when its time limit ends.
        is_over_limit: whether a request has failed after that.
        next_request: when the next item may send a request.
    """

    answer: str
    responds: bool
    since: float
    until: float
    is_over_limit: bool
    next_request: float = 0.0

    def delay(self, now: float, most: float) -> float:
        """Return a backoff that grows with the outage, and ends with the time limit so that a last request is sent."""
        delay = min(max((now - self.since) / 2, 1.0), most)
        return delay if self.is_over_limit else min(delay, max(self.until - now, 1.0))

    def error(self, uri: str, answer: str, now: float) -> ZoofleetError:
        """Return the error that makes an item wait, or fail. `answer` is what its own request has returned."""
        if self.is_over_limit:
            return HostDownError(f"{shown(uri)}: {answer}; this has lasted {now - self.since:.0f} s")
        delay = self.delay(now, _MAX_ITEM_DELAY) * random.uniform(0.75, 1.0)  # noqa: S311 - jitter
        return ThrottledError(f"{shown(uri)}: {answer}", delay)


@dataclass(slots=True)
class _Host:
    """What this worker knows about one host.

    Attributes:
        last_read: the URI of the last file that could be read.
        failed: the hashes of up to `_MANY_FILES` URIs that have failed since then.
        reported_at: when the host was last reported as working.
        probed_at, is_readable: when `last_read` was last read again, and whether that worked.
        probed_since: when that file was first read again; None before.
    """

    name: str
    last_read: str = ""
    failed: set[int] = field(default_factory=set)
    outage: _Outage | None = None
    reported_at: float = -math.inf
    probed_at: float = -math.inf
    is_readable: bool = False
    probed_since: float | None = None
    probing: threading.Lock = field(default_factory=threading.Lock)


class HostHealth:
    """One worker's state of the hosts of one job. Create it in the event loop; its methods are thread-safe.

    Args:
        storage: the storage, restricted to the tenant's URIs.
        job: the job's name.
        check_hosts: calls `CheckHosts`.
    """

    def __init__(self, storage: Storage, job: str, check_hosts: CheckHosts) -> None:
        self._storage = storage
        self._reports = _Reports(job, check_hosts)
        self._hosts: OrderedDict[str, _Host] = OrderedDict()
        self._latest: tuple[str, _Host] | None = None
        """The start of the last URI and its host, which saves parsing most URIs."""
        self._answers: OrderedDict[int, str] = OrderedDict()
        """The last error of each URI that has failed in an outage, by the URI's hash."""
        self._lock = threading.Lock()

    def admit(self, uri: str) -> None:
        """Raise ThrottledError or HostDownError if the URI's host is down, unless it is time for another request."""
        if (outage := self._host(uri).outage) is None:
            return
        answer, now = self._answers.get(hash(uri)), time.monotonic()
        if outage.responds and (answer is None or outage.is_over_limit):
            return
        with self._lock:
            if now < outage.next_request:
                raise outage.error(uri, answer or f"not requested, because its host is down ({outage.answer})", now)
            outage.next_request = now + outage.delay(now, _MAX_REQUEST_DELAY)

    def note_success(self, uri: str) -> None:
        """Record that a file could be read, which ends its host's outage."""
        host, now = self._host(uri), time.monotonic()
        if uri != host.last_read:
            host.last_read, host.probed_since = uri, None
        if host.failed or now > host.reported_at + _WORKING_REPORT_SECONDS:
            host.outage, host.reported_at = None, now
            host.failed.clear()
            self._reports.add_working(host.name)
            if (proxy := self._hosts.get(_PROXY)) is not None and proxy.failed:
                proxy.failed.clear()
                self._reports.add_working(_PROXY)

    def note_answer(self, uri: str) -> None:
        """Record that a host has answered with a permanent error, such as 404. That also ends its outage."""
        host = self._host(uri)
        if host.outage is not None:
            host.outage = None
            self._reports.add_working(host.name)

    def is_readable(self, uri: str) -> bool:
        """Return whether the last readable file of a URI's host can be read now. This blocks."""
        host, asked_at = self._host(uri), time.monotonic()
        while not host.probing.acquire(timeout=0.5):  # concurrent callers share one request
            progress()
        try:
            probed_for = 0.0 if host.probed_since is None else host.probed_at - host.probed_since
            cached_for = min(probed_for, _PROBE_SECONDS) if host.is_readable else _PROBE_SECONDS
            if host.last_read and host.probed_at < asked_at - cached_for:
                started_at = time.monotonic()
                host.probed_since = host.probed_since or started_at
                error = inspect(self._storage, host.last_read).error
                progress()  # raises if the read was cancelled, so that this outcome is not cached
                host.is_readable = error is None
                host.probed_at = started_at if error is None else time.monotonic()
            return host.is_readable
        finally:
            host.probing.release()

    def judge(self, uri: str, error: ZoofleetError, started_at: float) -> ZoofleetError:
        """Return the error to report for a transient failure of a read that began at `started_at`. This blocks."""
        is_proxy, is_throttled = isinstance(error, ProxyUnavailableError), isinstance(error, ThrottledError)
        if not (is_proxy or is_throttled) and self.is_readable(uri):
            self.note_success(self._host(uri).last_read)
            return error
        host = self._named(_PROXY) if is_proxy else self._host(uri)
        if len(host.failed) < _MANY_FILES:
            host.failed.add(hash(uri))
        has_many = len(host.failed) >= _MANY_FILES
        failure = files_pb2.HostFailure(
            host=host.name,
            has_worked=(has_many or self._reports.has_working) if is_proxy else bool(host.last_read),
            is_down=has_many or is_throttled,
            seconds=time.monotonic() - started_at,
            message=str(error),
        )
        if (verdict := self._reports.ask(failure)) is None or not host.failed:  # a read may have succeeded meanwhile
            return error
        now, answer = time.monotonic(), _RETRY_ADVICE.sub("", str(error).removeprefix(f"{shown(uri)}: "))
        since = now - verdict.seconds
        responds = answer.startswith("HTTP status") and not is_throttled
        is_over_limit = verdict.seconds >= verdict.limit_seconds
        outage = _Outage(answer, responds, since, since + verdict.limit_seconds, is_over_limit)
        if isinstance(error, ThrottledError) and not outage.is_over_limit:
            return _throttled(error, outage.until - now, verdict)
        # First requests do not postpone the next repeated one, which may end the outage.
        earlier = host.outage if responds else None
        outage.next_request = earlier.next_request if earlier else now + outage.delay(now, _MAX_REQUEST_DELAY)
        if not is_proxy:  # after a proxy's error, the request has not reached the URI's host
            with self._lock:
                self._answers[hash(uri)] = sys.intern(answer)
                if len(self._answers) > _MAX_ANSWERS:
                    self._answers.popitem(last=False)
        host.outage = outage
        return outage.error(uri, answer, now)

    def _host(self, uri: str) -> _Host:
        if (latest := self._latest) is not None and uri.startswith(latest[0]):
            return latest[1]
        host = self._named(host_of(uri))
        self._latest = f"{host.name}/", host
        return host

    def _named(self, name: str) -> _Host:
        with self._lock:
            if (host := self._hosts.get(name)) is None:
                host = self._hosts[name] = _Host(name)
                if len(self._hosts) > _MAX_HOSTS:
                    self._hosts.popitem(last=False)
            self._hosts.move_to_end(name)
            return host


def _throttled(error: ThrottledError, seconds_left: float, verdict: files_pb2.HostVerdict) -> ZoofleetError:
    """Return the error of an item whose host has asked it to wait. `Throttle` already spaces out the requests."""
    if error.retry_after <= seconds_left or error.retry_after > verdict.longest_limit_seconds:
        return error  # the scheduler fails an item at once if its wait exceeds every limit
    return ThrottledError(str(error), max(seconds_left, 1.0))


class _Reports:
    """Sends a job's working and failing hosts to a scheduler, one call at a time. Thread-safe.

    Attributes:
        has_working: whether any host has worked.
    """

    def __init__(self, job: str, check_hosts: CheckHosts) -> None:
        self.has_working = False
        self._job = job
        self._check_hosts = check_hosts
        self._loop = asyncio.get_running_loop()
        self._working: set[str] = set()
        self._failures: list[tuple[files_pb2.HostFailure, Future[files_pb2.HostVerdict | None]]] = []
        self._sending: Future[None] | None = None
        self._lock = threading.Lock()

    def add_working(self, host: str) -> None:
        """Report a host that works, without waiting."""
        with self._lock:
            self.has_working = True
            if len(self._working) < _MAX_WORKING_HOSTS:
                self._working.add(host)
                self._start()

    def ask(self, failure: files_pb2.HostFailure) -> files_pb2.HostVerdict | None:
        """Report a failure, and wait for the verdict. None means that the item uses its retries."""
        verdict: Future[files_pb2.HostVerdict | None] = Future()
        with self._lock:
            self._failures.append((failure, verdict))
            self._start()
        wait_for(verdict)
        return verdict.result()

    def _start(self) -> None:
        if self._sending is None:
            self._sending = asyncio.run_coroutine_threadsafe(self._send(), self._loop)

    async def _send(self) -> None:
        await asyncio.sleep(_REPORT_SECONDS)
        with self._lock:
            working, self._working, failures, self._failures = self._working, set(), self._failures, []
        request = files_pb2.CheckHostsRequest(job=self._job, working=working, failures=[each for each, _ in failures])
        verdicts: Sequence[files_pb2.HostVerdict] = ()
        try:
            verdicts = (await self._check_hosts(request)).verdicts
        finally:
            for (_, future), verdict in zip_longest(failures, verdicts):
                future.set_result(verdict if verdict is not None and verdict.limit_seconds else None)
            with self._lock:
                self._sending = None
                if self._working or self._failures:
                    self._start()
