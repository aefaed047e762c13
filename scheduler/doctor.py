"""What `zoofleet doctor` finds out about Redis."""

from __future__ import annotations

import time

from zoofleet._serving.findings import Finding, Verdict
from zoofleet.errors import ZoofleetError
from zoofleet.scheduler.store.acl import check_rights
from zoofleet.scheduler.store.store import Store

__all__ = ["look_at_redis"]

_MOST_APART = 1.0
"""Seconds by which clocks may differ before deadlines are missed that should not be."""


async def look_at_redis(url: str, password: str | None, password_file: str | None) -> list[Finding]:
    """Return what is to be said of a Redis: whether it serves us, what it may lose, and its clock.

    Raises:
        InvalidArgumentError: the URL is malformed.
    """
    store = Store(url, 5.0, password=password, password_file=password_file)
    try:
        await check_rights(store)
        if store.trouble is not None:
            return [Finding("Redis", Verdict.BROKEN, str(store.trouble), "delete finished jobs, or raise maxmemory")]
        findings = [Finding("Redis", Verdict.GOOD, "reachable and writable, with the required ACL permissions")]
        for weakness in await store.weaknesses():
            text, _, remedy = weakness.rpartition("; ")
            findings.append(Finding("Redis", Verdict.BROKEN if "evicts" in text else Verdict.RISK, text, remedy))
        before = time.time()
        seconds, microseconds = await store.call("TIME")
        apart = int(seconds) + int(microseconds) / 1e6 - (before + time.time()) / 2
    except ZoofleetError as error:
        cause = f" [{error.__cause__}]" if error.__cause__ else ""
        remedy = "start it, or set --redis-url; see docs/redis.md for the requirements"
        return [Finding("Redis", Verdict.BROKEN, f"{error}{cause}", remedy)]
    finally:
        await store.close()
    return [*findings, _clock(apart)]


def _clock(apart: float) -> Finding:
    """Return what is to be said of this machine's clock, which is `apart` seconds behind that of Redis."""
    if abs(apart) <= _MOST_APART:
        return Finding("clock", Verdict.GOOD, f"within {_MOST_APART:g} s of the Redis clock")
    text = f"{abs(apart):.1f} s {'behind' if apart > 0 else 'ahead of'} the Redis clock, so deadlines are inaccurate"
    return Finding("clock", Verdict.BROKEN, text, "synchronize it with chrony or systemd-timesyncd")
