"""What handlers leave behind when their callers go."""

from __future__ import annotations

import asyncio
import gc
import threading
import time
import weakref
from typing import Any

import grpc
import grpc.aio
import pytest
from tests.support.waiting import until

from zoofleet._serving.handlers import Outermost, RequestCheck, aborting
from zoofleet.errors import InvalidArgumentError
from zoofleet.v1 import jobs_pb2, jobs_pb2_grpc


async def test_an_error_for_a_caller_who_has_gone_ends_like_a_cancelled_call() -> None:
    """gRPC logs a traceback for whatever else it is, where it has not noticed yet that the caller has gone."""
    called, gone, ended = threading.Event(), threading.Event(), asyncio.Event()

    heard: list[str] = []

    async def refuse(_: bytes, context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
        called.set()
        gone.wait()  # the event loop stands still, so that gRPC cannot cancel this meanwhile
        try:
            with pytest.raises(asyncio.CancelledError):
                async with aborting(context):
                    raise InvalidArgumentError("nobody hears this")
            heard.append("nothing")
        finally:
            ended.set()
        return b""

    def call(address: str) -> None:
        with grpc.insecure_channel(address) as channel:
            method: Any = channel.unary_unary("/test.Service/Call")
            answer = method.future(b"")
            called.wait()
            answer.cancel()
        time.sleep(0.5)  # until gRPC's own thread has seen it
        gone.set()

    server = grpc.aio.server()
    handlers: Any = {"Call": grpc.unary_unary_rpc_method_handler(refuse)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Service", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    caller = asyncio.create_task(asyncio.to_thread(call, f"127.0.0.1:{port}"))
    await ended.wait()
    await caller
    await server.stop(None)
    assert heard == ["nothing"]


@pytest.mark.parametrize("fails", [True, False])
async def test_a_stream_ends_although_its_first_write_was_cancelled(fails: bool) -> None:
    async def stream(_: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        async with aborting(context):
            writer = asyncio.create_task(context.write(b"first"))
            await asyncio.sleep(0)
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)
            if fails:
                raise InvalidArgumentError("the second item")

    server = grpc.aio.server(interceptors=[Outermost()])
    handlers: Any = {"Call": grpc.unary_stream_rpc_method_handler(stream)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Service", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            call: Any = channel.unary_stream("/test.Service/Call")(b"", timeout=30)
            assert await call.read() == b"first"
            assert await call.code() == (grpc.StatusCode.INVALID_ARGUMENT if fails else grpc.StatusCode.OK)
    finally:
        await server.stop(None)


async def test_calls_that_were_refused_leave_nothing_behind() -> None:
    """gRPC keeps the errors of some of them for as long as their connection is open."""

    class Local:
        """Something that a handler has in a variable, as it has the request."""

    alive: weakref.WeakSet[Local] = weakref.WeakSet()

    class Refusing(jobs_pb2_grpc.JobsServicer):
        async def GetJob(self, request: jobs_pb2.GetJobRequest, context: Any) -> jobs_pb2.Job:  # noqa: N802
            async with aborting(context):
                local = Local()
                alive.add(local)
                raise InvalidArgumentError("a name")

    server = grpc.aio.server(interceptors=[Outermost(), RequestCheck()])
    jobs_pb2_grpc.add_JobsServicer_to_server(Refusing(), server)  # type: ignore[abstract]  # the others are not called
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()

    def is_freed() -> bool:
        gc.collect()
        return not alive

    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            stub: Any = jobs_pb2_grpc.JobsStub(channel)
            for _ in range(20):
                calls = [stub.GetJob(jobs_pb2.GetJobRequest(name="jobs/1")) for _ in range(8)]
                for call in calls:
                    assert await call.code() is grpc.StatusCode.INVALID_ARGUMENT
            await until(is_freed)  # a caller can have its status before the handler has returned
    finally:
        await server.stop(None)
