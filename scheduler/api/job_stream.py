"""One call of `RunJobs`: jobs come in, several at once, and their results go out."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any, Final, TypeAlias

import grpc.aio

from zoofleet._serving.faults import fault
from zoofleet._wire.splice import number_field, splice
from zoofleet._wire.status import to_status
from zoofleet.errors import InvalidArgumentError, ZoofleetError
from zoofleet.v1 import jobs_pb2

_MOST_ARRIVING: Final = 16
"""Jobs of a call that are stored at once. Further ones wait in its connection."""

_SOON: Final = 1.0
"""Seconds after which a job that has not finished is left to `ReadResults`."""

Create: TypeAlias = Callable[[jobs_pb2.RunJobsRequest], Awaitable[jobs_pb2.Job]]
Follow: TypeAlias = Callable[[jobs_pb2.Job], AbstractContextManager[Callable[[], Awaitable[Sequence[bytes]]]]]


class JobStream:
    """The jobs of one call.

    Args:
        context: the call.
        create: stores the job of a request, and returns it.
        follow: begins to follow a job. What the context manager gives waits until the job has finished, and
            returns all of its results, serialized, or none where they are many.
    """

    def __init__(self, context: grpc.aio.ServicerContext[Any, Any], create: Create, follow: Follow) -> None:
        self._context = context
        self._create = create
        self._follow = follow
        self._arriving = asyncio.Semaphore(_MOST_ARRIVING)
        self._writing = asyncio.Lock()

    async def run(self) -> None:
        """Serve the call until the client has sent its last job, and that one is answered.

        Raises:
            InvalidArgumentError: there is no job, or a message does not parse. Those before it are answered.
        """
        error: ZoofleetError | None = InvalidArgumentError("the call has no job; accepted: 1 or more")
        async with asyncio.TaskGroup() as jobs:
            while True:
                await self._arriving.acquire()
                try:
                    request = await self._context.read()
                except ZoofleetError as malformed:
                    error = malformed
                    break
                if request is grpc.aio.EOF:
                    break
                jobs.create_task(self._run(request))
                error = None
        if error is not None:
            raise error

    async def _run(self, request: jobs_pb2.RunJobsRequest) -> None:
        try:
            job = await self._create(request)
        except ZoofleetError as error:
            await self._write(jobs_pb2.RunJobsResponse(id=request.id, error=to_status(error)))
            return
        except Exception:  # noqa: BLE001 - the other jobs of the call have no part in it
            await self._write(jobs_pb2.RunJobsResponse(id=request.id, error=to_status(fault("creating a job"))))
            return
        finally:
            self._arriving.release()
        with self._follow(job) as finished:
            await self._write(jobs_pb2.RunJobsResponse(id=request.id, job=job))
            results: Sequence[bytes] = ()
            with suppress(TimeoutError, ZoofleetError):
                async with asyncio.timeout(_SOON):
                    results = await finished()
        batch, count = splice(jobs_pb2.RunJobsResponse, results)
        if count < len(results):
            batch, _ = splice(jobs_pb2.RunJobsResponse, ())
        await self._write(batch + number_field(jobs_pb2.RunJobsResponse.ID_FIELD_NUMBER, request.id))

    async def _write(self, response: jobs_pb2.RunJobsResponse | bytes) -> None:
        async with self._writing:  # gRPC takes one message of a call at a time
            with suppress(grpc.aio.InternalError):  # the client has gone, and gRPC is about to cancel the call
                await self._context.write(response)
