"""Counts direct calls by their status, in the same way for every protocol."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import grpc.aio
from google.rpc.code_pb2 import Code

from zoofleet.errors import ZoofleetError
from zoofleet.scheduler.fleet.routing import WorkerLostError
from zoofleet.scheduler.queue.stats import Counts


class IdleStreamCancelledError(asyncio.CancelledError):
    """The client has cancelled a stream after its last result, as the Python client does. That is a success."""


@contextmanager
def counted_call(counts: Counts, protocol: str, gone: type[Exception] = grpc.aio.InternalError) -> Iterator[None]:
    """Count the block as one call of `protocol`. `gone` is the error that says that the client has left."""
    code = "INTERNAL"
    try:
        yield
        code = "OK"
    except ZoofleetError as error:
        code = Code.Name(error.code)
        raise
    except WorkerLostError as lost:
        code = Code.Name(lost.for_client().code)
        raise
    except (asyncio.CancelledError, gone) as error:
        code = "OK" if isinstance(error, IdleStreamCancelledError) else "CANCELLED"
        raise
    finally:
        counts.direct_calls[protocol, code] += 1
