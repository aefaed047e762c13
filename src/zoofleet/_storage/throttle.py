"""Per-host backoff: slows down all requests to a web server that has answered "too many requests"."""

from __future__ import annotations

import email.utils
import threading
import time
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from zoofleet._storage.steps import Steps

__all__ = ["Throttle", "retry_after"]

_FIRST_INTERVAL: Final = 0.002
"""Seconds between requests to a host after it first answers "too many requests" (a refusal)."""
_MAX_INTERVAL: Final = 10.0
"""Maximum seconds between requests to a throttled host."""

_SLOWDOWN: Final = 1.5
"""Factor by which each further throttling response from a host lengthens the interval between requests to it."""

_HALF_LIFE: Final = 30.0
"""Seconds without a refusal after which the interval between requests has halved."""

_MAX_PAUSE: Final = 60.0
"""Maximum seconds for which one response pauses the other URLs of its host, which may belong to other tenants."""

_MIN_RETRY_AFTER: Final = 1.0
_MAX_RETRY_AFTER: Final = 3600.0

_HOSTS: Final = 1024
"""Maximum hosts that are tracked. The one whose last refusal is oldest is dropped first."""

_REFUSED_URIS: Final = 65_536
"""Maximum URIs that are remembered as having got a throttling response."""


@dataclass(slots=True)
class _Host:
    """The backoff state of a host since its last refusal. Timestamps are `time.monotonic()`.

    Attributes:
        has_other_uris: whether `Throttle.wait` has since been called for a URI that was never refused.
    """

    refused_at: float
    resume_at: float
    first_interval: float
    next_request: float
    next_deferred: float
    has_other_uris: bool = False

    def interval(self, now: float) -> float:
        return float(self.first_interval * 0.5 ** (max(now - self.resume_at, 0.0) / _HALF_LIFE))


class Throttle:
    """Spaces out the requests to hosts that have refused some, and speeds up again over time. Thread-safe."""

    def __init__(self) -> None:
        self._hosts: dict[str, _Host] = {}
        self._refused: OrderedDict[int, None] = OrderedDict()
        """The hashes of refused URIs, oldest first. Signed URIs are too long to store."""
        self._lock = threading.Lock()

    def wait(self, name: str, uri: str, max_wait: float) -> Steps[float | None]:
        """Wait until a request for `uri` may be sent to the host `name`, and return None.

        If the wait would exceed `max_wait` seconds, do not wait, and return the seconds after which to retry.
        """
        deadline = time.monotonic() + max_wait
        while (host := self._hosts.get(name)) is not None:
            with self._lock:
                host.has_other_uris |= hash(uri) not in self._refused
                now = time.monotonic()
                turn = max(host.next_request, now)
                if turn > deadline:
                    # Spread out the retries of deferred requests at the rate that the host accepts.
                    host.next_deferred = min(max(host.next_deferred, turn) + host.interval(now), turn + _MAX_PAUSE)
                    return host.next_deferred - now
                host.next_request = turn + host.interval(now)
            if turn > now:
                yield turn - now
            if self._hosts.get(name) is host:  # wait again if the host has refused another request meanwhile
                break
        return None

    def refused(self, name: str, uri: str, sent_at: float, seconds: float) -> None:
        """Record a throttling response: pause the host `name` for `seconds`, and lower its request rate.

        `sent_at` is when the refused request was sent. A server may refuse one URI permanently, and its retries would
        then block all other URIs. So if other URIs are being requested, repeated refusals of the same URI are ignored.
        """
        with self._lock:
            host = self._hosts.get(name)
            if host is not None and host.has_other_uris and hash(uri) in self._refused:
                return
            self._refused[hash(uri)] = None
            if len(self._refused) > _REFUSED_URIS:
                self._refused.popitem(last=False)
            now = time.monotonic()
            resume_at, interval, refused_at = now + min(seconds, _MAX_PAUSE), _FIRST_INTERVAL, now
            if host is not None:
                resume_at = max(resume_at, host.resume_at)
                if sent_at < host.refused_at:  # requests that were in flight together count as one refusal
                    interval, refused_at = host.first_interval, host.refused_at
                else:
                    interval = min(max(host.interval(now) * _SLOWDOWN, _FIRST_INTERVAL), _MAX_INTERVAL)
            elif len(self._hosts) >= _HOSTS:
                del self._hosts[min(self._hosts, key=lambda each: self._hosts[each].refused_at)]
            resume_at = max(resume_at, now + interval)
            self._hosts[name] = _Host(refused_at, resume_at, interval, resume_at, resume_at)


def retry_after(status: int, headers: Mapping[str, str]) -> float | None:
    """Return the seconds that a response asks the client to wait, limited to between 1 second and 1 hour.

    Returns None unless the status is 429, or is 503 with a Retry-After header.
    """
    value = headers.get("Retry-After", "").strip()
    if status != 429 and not (status == 503 and value):
        return None
    seconds = _MIN_RETRY_AFTER
    if value.replace(".", "", 1).isdecimal():
        seconds = float(value)
    elif (until := _timestamp(value)) is not None:
        seconds = until - (_timestamp(headers.get("Date", "")) or time.time())  # the server's clock may differ
    return min(max(seconds, _MIN_RETRY_AFTER), _MAX_RETRY_AFTER)


def _timestamp(date: str) -> float | None:
    with suppress(ValueError, OverflowError):
        if parsed := email.utils.parsedate_tz(date):
            return email.utils.mktime_tz(parsed)
    return None
