"""Which errors of items are transient."""

from __future__ import annotations

from google.rpc import code_pb2

from zoofleet._wire.status import from_status
from zoofleet.errors import DeferredError, ResourceExhaustedError, ThrottledError
from zoofleet.v1 import vision_pb2


def is_throttled(result: vision_pb2.Result) -> bool:
    """Return whether an item's server has asked for a wait, which does not count as a retry."""
    return result.error.code == code_pb2.UNAVAILABLE and isinstance(from_status(result.error), ThrottledError)


def server_wait(result: vision_pb2.Result) -> str:
    """Return an item's error message if its server has asked for the wait, and "" if nobody or a scheduler has."""
    is_asked = is_throttled(result) and not isinstance(from_status(result.error), DeferredError)
    return result.error.message if is_asked else ""


def retry_after(result: vision_pb2.Result) -> float | None:
    """Return the seconds after which an item may run again whose error may pass; None where the result stands.

    UNAVAILABLE says so of itself: a file's server that does not answer, a worker that shuts down. RESOURCE_EXHAUSTED
    does with a time to try again, as where a worker has no memory just now. All else comes again: bytes that are no
    picture, a file that is not there, a fault of ours. Deaths of workers are attempts, which are counted elsewhere.
    """
    if result.error.code == code_pb2.UNAVAILABLE:
        error = from_status(result.error)
        return error.retry_after if isinstance(error, ThrottledError) else 0.0
    if result.error.code == code_pb2.RESOURCE_EXHAUSTED:
        error = from_status(result.error)
        return error.retry_after if isinstance(error, ResourceExhaustedError) else None
    return None
