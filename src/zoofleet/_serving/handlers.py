"""What every method of our gRPC servers goes through: typed errors, and requests that do not parse."""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from typing import Any, Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from zoofleet._serving.faults import fault
from zoofleet._wire.channels import KEEPALIVE
from zoofleet._wire.fields import check_fields
from zoofleet._wire.splice import passing_bytes
from zoofleet._wire.status import grpc_code, trailing_metadata
from zoofleet.errors import InvalidArgumentError, UnimplementedError, ZoofleetError

__all__ = [
    "SERVER_OPTIONS",
    "Outermost",
    "Refusals",
    "RequestCheck",
    "aborting",
    "check_first",
    "check_size",
    "guarded",
    "writing",
]

_log: Final = logging.getLogger(__name__)

SERVER_OPTIONS: Final[tuple[tuple[str, Any], ...]] = (
    *KEEPALIVE,
    # Clients ping every 20 s; by default gRPC takes a second ping within 5 min for an attack.
    ("grpc.http2.min_ping_interval_without_data_ms", 10_000),
    # Two servers on one port would each get a share of the connections: the second one must fail instead.
    ("grpc.so_reuseport", 0),
)
"""Options of every server that we start, beside those of its settings (`limits.py`)."""

_MAX_BYTES: Final = 4 * 1024 * 1024
"""Most bytes of a request, but for the Open Inference Protocol, whose tensors cannot be cut into parts."""

_TENSORS: Final = "/inference."
"""What the paths of that protocol's methods begin with."""


def check_size(message: bytes) -> None:
    """Raise InvalidArgumentError where a message has more bytes than may be parsed: it may take fifty times as many."""
    if len(message) > _MAX_BYTES:
        raise InvalidArgumentError(f"a message of {len(message)} bytes; accepted: at most {_MAX_BYTES}")


@asynccontextmanager
async def aborting(context: grpc.aio.ServicerContext[Any, Any]) -> AsyncIterator[None]:
    """End a call with a typed status where the block, a handler's body, raises.

    A `ZoofleetError` travels under its code with its message and details. Any other exception is a fault of ours: the
    log gets its traceback under a reference, and the client gets the reference. Where the caller has gone, the handler
    ends like one that was cancelled.

    Args:
        context: the call.
    """
    try:
        try:
            yield
        except ZoofleetError as error:
            await context.abort(grpc_code(error), str(error), trailing_metadata(error))
        except (grpc.aio.AbortError, grpc.aio.InternalError):
            raise
        except Exception:  # noqa: BLE001 - no traceback of ours may reach a client
            internal = fault("a call")
            await context.abort(grpc_code(internal), str(internal), trailing_metadata(internal))
    except grpc.aio.InternalError as error:  # a write to a caller who has gone, before gRPC cancels the handler
        raise asyncio.CancelledError from error


def check_first(message: Message, field: str) -> None:
    """Raise InvalidArgumentError unless the first message of a stream sets `field`."""
    given = message.WhichOneof("message")
    if given != field:
        raise InvalidArgumentError(f"the stream's first message sets {given or 'nothing'!r}; accepted: {field!r}")


def guarded(
    handler: grpc.RpcMethodHandler[Any, Any],
    guard: Callable[[grpc.aio.ServicerContext[Any, Any]], AbstractAsyncContextManager[None]],
) -> grpc.RpcMethodHandler[Any, Any]:
    """Return a method's handler as one whose calls run within a guard, which refuses a call by raising."""

    def wrapped(behavior: Callable[..., Any]) -> Callable[..., Any]:
        async def within(asked: Any, context: grpc.aio.ServicerContext[Any, Any]) -> Any:
            async with aborting(context), guard(context):
                return await behavior(asked, context)

        return within

    return _wrapping(handler, wrapped)


def _wrapping(
    handler: grpc.RpcMethodHandler[Any, Any], wrapped: Callable[[Callable[..., Any]], Callable[..., Any]]
) -> grpc.RpcMethodHandler[Any, Any]:
    """Return a method's handler with what it does wrapped."""
    kind = "_".join(
        "stream" if streams else "unary" for streams in (handler.request_streaming, handler.response_streaming)
    )
    made: grpc.RpcMethodHandler[Any, Any] = getattr(grpc, f"{kind}_rpc_method_handler")(
        wrapped(writing(getattr(handler, kind))), handler.request_deserializer, handler.response_serializer
    )
    return made


_LOG_SECONDS: Final = 60.0
"""Least seconds between two lines of the log about refusals of one sort."""


class Refusals:
    """Logs the first of the calls that are refused, then at most a line a minute, with their number.

    Args:
        what: what is refused, such as `requests that do not parse`.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._count = 0
        self._silent_until = 0.0

    def add(self, last: str) -> None:
        """Count a refusal, and say in words which one it is."""
        self._count += 1
        now = time.monotonic()
        if now >= self._silent_until:
            _log.warning("%s: %d rejected, the last one %s", self._what, self._count, last)
            self._count = 0
            self._silent_until = now + _LOG_SECONDS


class Outermost(grpc.aio.ServerInterceptor):
    """Answers calls of methods that a server does not have, and has those that are aborted leave nothing behind.

    For the former gRPC by itself names no method, and sends no details.
    """

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any) -> Any:
        handler = await continuation(handler_call_details)
        if handler is not None:
            return _wrapping(handler, _streaming if handler.response_streaming else _forgetting)
        method = handler_call_details.method[:200]
        more = "; send tensors in the requests" if "SharedMemory" in method else ""

        async def refuse(_: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
            async with aborting(context):
                raise UnimplementedError(f"{method!r} is not served here{more}")

        return grpc.stream_stream_rpc_method_handler(_forgetting(refuse))


class RequestCheck(grpc.aio.ServerInterceptor):
    """Answers INVALID_ARGUMENT to requests that do not parse, and to calls of one request that have none.

    gRPC by itself answers UNKNOWN to the former, with a traceback in the log for each, and never answers the latter.
    Here the log gets a line for the first request that does not parse, then at most one a minute, with their number.
    """

    def __init__(self) -> None:
        self._refusals = Refusals("malformed requests")

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None or handler.request_deserializer is None:
            return handler  # no such method, or one that parses by itself
        # Handlers of streams read, and so parse, within `aborting`. Those of one request are made into such handlers.
        parse = functools.partial(self._parse, handler_call_details.method, handler.request_deserializer)
        serialize = passing_bytes(handler.response_serializer)
        if handler.response_streaming:
            stream = writing(handler.stream_stream or handler.unary_stream)
            behavior = stream if handler.request_streaming else _reading(stream)
            return grpc.stream_stream_rpc_method_handler(behavior, parse, serialize)
        behavior = handler.stream_unary or _reading(handler.unary_unary)
        return grpc.stream_unary_rpc_method_handler(behavior, parse, serialize)

    def _parse(self, method: str, deserializer: Callable[[bytes], Any], data: bytes) -> Any:
        kind = deserializer.__self__.DESCRIPTOR  # type: ignore[attr-defined]  # all are `FromString`
        if not method.startswith(_TENSORS):
            check_size(data)
        elif len(data) > _MAX_BYTES:
            check_fields(data, kind)
        try:
            return deserializer(data)
        except DecodeError:
            self._refusals.add(f"of {method}")
            raise InvalidArgumentError(f"a request of {len(data)} bytes cannot be parsed as {kind.full_name}") from None


async def _first(context: grpc.aio.ServicerContext[Any, Any]) -> Any:
    async with aborting(context):
        # Not from the iterator of requests: asyncio makes a task to close one that was not read to its end.
        request = await context.read()
        if request is grpc.aio.EOF:
            raise InvalidArgumentError("the call has no request")
        return request


def _reading(behavior: Callable[..., Any]) -> Callable[..., Any]:
    async def read(_: AsyncIterator[Any], context: grpc.aio.ServicerContext[Any, Any]) -> Any:
        return await behavior(await _first(context), context)

    return read


def _forgetting(behavior: Callable[..., Any]) -> Callable[..., Any]:
    """Return a handler whose aborted calls leave nothing behind.

    gRPC keeps the error that ends such a call, in some cases for as long as the connection is open. With its traceback
    it would keep all frames of the handler, and so the request.
    """

    async def run(requests: AsyncIterator[Any], context: grpc.aio.ServicerContext[Any, Any]) -> Any:
        try:
            return await behavior(requests, context)
        except grpc.aio.AbortError as error:
            error.__context__ = None
            raise error.with_traceback(None)  # noqa: B904 - a cause is what it must not have

    return run


class _StreamContext:
    """A call's context whose first write is never cancelled, and ends before anything else is sent.

    That write carries the headers. If it were cancelled, grpc.aio would send them again with the status, fail, and
    leave the client waiting.
    """

    def __init__(self, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        self._context = context
        self._first: asyncio.Future[None] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def write(self, message: Any) -> None:
        if self._first is None:
            self._first = asyncio.ensure_future(self._context.write(message))
            self._first.add_done_callback(lambda first: first.cancelled() or first.exception())  # nobody may wait
            await self.settle()
            self._first.result()
        else:
            await self.settle()
            await self._context.write(message)

    async def abort(self, *status: Any) -> None:
        await self.settle()
        await self._context.abort(*status)

    async def settle(self) -> None:
        if self._first is not None and not self._first.done():
            await asyncio.wait([self._first])


def _streaming(behavior: Callable[..., Any]) -> Callable[..., Any]:
    async def run(asked: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        stream = _StreamContext(context)
        await behavior(asked, stream)
        await stream.settle()

    return _forgetting(run)


def writing(behavior: Callable[..., Any]) -> Callable[..., Any]:
    """Return a handler that yields its responses as one that writes them within `aborting`."""
    if not inspect.isasyncgenfunction(behavior):
        return behavior

    async def write(asked: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        async with aborting(context), aclosing(behavior(asked, context)) as responses:
            async for response in responses:
                await context.write(response)

    return write
