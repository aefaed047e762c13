"""Jobs of a few small items, which share a call that stays open for a while.

So such a job takes a few messages in place of two calls, each of which costs client and scheduler a millisecond of CPU.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import grpc

from zoofleet._wire.calls import HAS_ENDED, Ending, typed_errors
from zoofleet._wire.status import from_status
from zoofleet.errors import PermissionDeniedError, UnavailableError, UnimplementedError, ZoofleetError
from zoofleet.v1 import jobs_pb2, vision_pb2

_AGE_SECONDS: Final = 5.0
"""Age from which on a call gets no further job: it stays with one scheduler, and one that ends waits for it."""

_KEPT_SECONDS: Final = 1.0
"""How long results are kept for whoever reads them."""


_AVOIDED_SECONDS: Final = 60.0
"""How long `RunJobs` is left alone after a server has not known it: replicas are brought up to date one by one."""


class ShortJobs:
    """Creates jobs, and has their results for those who read them at once.

    Args:
        jobs: the stub of the service `Jobs`.
    """

    def __init__(self, jobs: Any) -> None:
        self._jobs = jobs
        self._avoided_until = -math.inf
        self._stream: _Stream | None = None
        self._results: dict[str, asyncio.Future[Sequence[vision_pb2.Result]]] = {}

    async def create(self, spec: jobs_pb2.JobSpec, items: vision_pb2.ItemBatch) -> jobs_pb2.Job | None:
        """Have a job stored, and return it, or None where the server does not know `RunJobs`.

        Raises:
            ZoofleetError: what `CreateJob` raises.
        """
        if time.monotonic() < self._avoided_until:
            return None
        if self._stream is None or self._stream.is_closed:
            self._stream = _Stream(self._jobs.RunJobs())
        sent = await self._stream.send(spec, items)
        job = await sent.job
        if job is None:
            self._avoided_until = time.monotonic() + _AVOIDED_SECONDS
            return None
        self._results[job.name] = sent.results
        sent.results.add_done_callback(
            lambda _: asyncio.get_running_loop().call_later(_KEPT_SECONDS, self._results.pop, job.name, None)
        )
        return job

    async def results(self, name: str) -> Sequence[vision_pb2.Result]:
        """Return all results of a job that was created here a moment ago, or none where only `ReadResults` has them."""
        results = self._results.pop(name, None)
        return () if results is None else await results

    def forget(self, name: str) -> None:
        """Drop what is kept of a job, since it is deleted."""
        self._results.pop(name, None)

    async def close(self) -> None:
        """End the call."""
        if self._stream is not None:
            await self._stream.cancel()


@dataclass(frozen=True, slots=True, eq=False)
class _Sent:
    """What is to come of a job that was sent.

    Attributes:
        job: the job, once it is stored; None where the server does not know the call.
        results: its results; none where they do not come by this way.
    """

    job: asyncio.Future[jobs_pb2.Job | None]
    results: asyncio.Future[Sequence[vision_pb2.Result]]


class _Stream:
    """A call of `RunJobs`.

    Args:
        call: the call, which has just been opened.
    """

    def __init__(self, call: grpc.aio.StreamStreamCall[jobs_pb2.RunJobsRequest, jobs_pb2.RunJobsResponse]) -> None:
        self.is_closed = False
        """Whether it takes no further job."""
        self._call = call
        self._ending = Ending(call)
        self._ids = itertools.count()
        self._sent: dict[int, _Sent] = {}
        self._writing = asyncio.Lock()
        self._reader = asyncio.create_task(self._read())
        self._expiry = asyncio.get_running_loop().call_later(_AGE_SECONDS, self._expire)
        self._last: asyncio.Task[None] | None = None

    async def send(self, spec: jobs_pb2.JobSpec, items: vision_pb2.ItemBatch) -> _Sent:
        """Send a job."""
        loop = asyncio.get_running_loop()
        number = next(self._ids)
        sent = self._sent[number] = _Sent(loop.create_future(), loop.create_future())
        async with self._writing:  # gRPC takes one message of a call at a time
            with suppress(*HAS_ENDED):
                await self._call.write(jobs_pb2.RunJobsRequest(id=number, spec=spec, items=items))
        return sent

    async def cancel(self) -> None:
        """End it, and the waiting for what it has under way."""
        self._call.cancel()
        await asyncio.wait((self._reader,))

    def _expire(self) -> None:
        self.is_closed = True
        self._last = asyncio.create_task(self._half_close())

    async def _half_close(self) -> None:
        async with self._writing:
            with suppress(*HAS_ENDED):
                await self._call.done_writing()

    async def _read(self) -> None:
        error: ZoofleetError | None = UnavailableError("the server ended the call before it had stored the job")
        try:
            with typed_errors(self._ending):
                async for response in self._call:
                    self._take(response)
        except (
            UnimplementedError,
            PermissionDeniedError,
        ):  # the latter of servers that know who calls, and of each call
            error = None
        except ZoofleetError as raised:
            error = raised
        finally:
            self.is_closed = True
            self._expiry.cancel()
            for sent in self._sent.values():
                _end(sent.job, error)
                if not sent.results.done():
                    sent.results.set_result(())

    def _take(self, response: jobs_pb2.RunJobsResponse) -> None:
        sent = self._sent[response.id]
        if response.HasField("job"):
            if not sent.job.done():  # whoever waited for it may have gone
                sent.job.set_result(response.job)
            return
        del self._sent[response.id]
        if response.HasField("error"):
            _end(sent.job, from_status(response.error))
        if not sent.results.done():
            sent.results.set_result(response.batch.results)


def _end(job: asyncio.Future[jobs_pb2.Job | None], error: ZoofleetError | None) -> None:
    """Tell whoever waits for a job that there is none, if somebody does."""
    if job.done():
        return
    if error is None:
        job.set_result(None)
    else:
        job.set_exception(error)
        job.exception()  # asyncio would complain where nobody looks at it
