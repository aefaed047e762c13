"""What the errors of Redis mean: which of ours each becomes, and what an operator can do about it."""

from __future__ import annotations

import re
from typing import Final

from redis.exceptions import MaxConnectionsError, RedisClusterException, RedisError, ResponseError

from zoofleet._serving.faults import fault
from zoofleet.errors import ResourceExhaustedError, UnavailableError, ZoofleetError
from zoofleet.scheduler.store.versions import REDIS_FORMAT, too_new

ERRORS: Final = (RedisError, RedisClusterException, OSError, IndexError, AttributeError)
"""What redis-py raises where Redis refuses something or cannot be reached.

IndexError stands for a cluster without any slots, AttributeError for a connection that was closed while in use, which
redis-py does to all of them when a cluster is down.
"""

_FULL: Final = "OOM"
_MEMORY_RETRY: Final = 5.0
"""Seconds after which a client should try again that met a Redis without memory."""

MISSING: Final = "NOCOMMAND"
"""Our code for the errors of a Redis without some command, which have none of their own."""

_STATES: Final = {
    "READONLY": "is a replica: a failover is under way, or --redis-url points to a replica",
    "LOADING": "is loading its data",
    "MISCONF": "cannot save its data to disk and rejects writes; check its log and free disk space",
    "NOREPLICAS": "has fewer replicas than its min-replicas-to-write and rejects writes",
    "MASTERDOWN": "is a replica that has lost its primary",
    "CLUSTERDOWN": "is a cluster that is down or has no node for our slot; see 'CLUSTER INFO'",
    "TRYAGAIN": "is moving our slot to another node; work resumes when the migration completes",
    "ASK": "is moving our slot to another node; work resumes when the migration completes",
    "MOVED": "is part of a cluster; write --redis-url as redis+cluster://HOST:PORT",
    "BUSY": "is busy with a long-running script; stop it with 'SCRIPT KILL'",
    "NOAUTH": "requires a password; set it in --redis-url or --redis-password-file",
    "WRONGPASS": "rejected the user or the password of --redis-url or --redis-password-file",
    "NOPERM": "denied this command to our user; see docs/redis.md for the required ACL permissions",
    "DENIED": "is in protected mode: it rejects connections from other machines until it has a password",
    MISSING: "lacks a command that Zoofleet needs, or bars it from scripts; see docs/redis.md",
}
"""Error codes of a Redis that cannot serve us for now, each with what it says about the store."""

_WORDS: Final = {
    "TTL exhausted": "TRYAGAIN",
    "non local key": "TRYAGAIN",
    "executing the script can't": "NOPERM",
    "ACL failure in script": "NOPERM",
    "No permissions": "NOPERM",
    "previous master is now a slave": "READONLY",
    "invalid password": "WRONGPASS",
    "invalid username-password": "WRONGPASS",
    "without any password configured": "WRONGPASS",
    "unknown command": MISSING,
    "command called from": MISSING,
    "not allowed from script": MISSING,
}
"""Texts of errors that come without their code, each with the code."""

# Within a script's error the code stands behind others, as in "ERR Error running script ...: -OOM command not allowed".
_CODE: Final = re.compile(rf"(?:^|[\s-])({'|'.join([_FULL, *_STATES])})(?=\s)")
_NEW_FORMAT: Final = re.compile(r"NEWFORMAT (\d+)")


def is_new_format(error: BaseException | None) -> bool:
    """Return whether a script refused to run because a newer release wrote the data."""
    return isinstance(error, ResponseError) and _NEW_FORMAT.search(str(error)) is not None


def code_of(error: Exception) -> str:
    """Return the code of an error that Redis answered, such as `READONLY`; empty where it has none that we know."""
    own = str(getattr(error, "status_code", None) or "")
    if own == _FULL or own in _STATES:
        return own
    text = str(error)
    found = _CODE.search(text)
    return found[1] if found else next((code for words, code in _WORDS.items() if words in text), "")


def explain(error: Exception) -> ZoofleetError:
    """Return our error for one that redis-py raised.

    Returns:
        ResourceExhaustedError where Redis is out of memory; UnavailableError where it cannot serve us for now, which
        includes what only an operator can change, so that work goes on afterwards; else InternalError, which the log
        explains.
    """
    if found := _NEW_FORMAT.search(str(error)):
        return UnavailableError(too_new("the data in Redis", found[1], REDIS_FORMAT))
    code = code_of(error)
    if code == _FULL:
        return ResourceExhaustedError("Redis is out of memory; delete finished jobs, or try later", _MEMORY_RETRY)
    if code:
        return UnavailableError(f"Redis {_STATES[code]} ({code})")
    if isinstance(error, ResponseError):
        return fault("a Redis command")
    if isinstance(error, MaxConnectionsError):
        return UnavailableError("all connections to Redis are busy")
    if isinstance(error, RedisClusterException | IndexError):
        return UnavailableError("no Redis node can be reached, or none serves our slot")
    return UnavailableError(f"Redis cannot be reached: {type(error).__name__}")
