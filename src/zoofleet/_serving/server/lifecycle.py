"""The lifecycle of a server process: it starts, runs until a signal or a failure, and shuts down gracefully."""

from __future__ import annotations

import asyncio
import gc
import logging
import signal
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Protocol

from zoofleet.errors import InternalError

__all__ = ["LIVENESS", "BackgroundTasks", "Server", "in_order", "serve_until_signal", "together"]

_log: Final = logging.getLogger(__name__)

LIVENESS: Final = "liveness"
"""The health check name that reports whether the process responds at all.

It is SERVING from the start, even while dependencies are unavailable, because a restart would not restore them.
"""

_CANCEL_AGAIN: Final = 0.5
"""Seconds after which a background task that is still running is cancelled again."""


class BackgroundTasks:
    """A server's background tasks. A task that ends before the server stops counts as a failure."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, name: str, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start a background task. `name` appears in error messages."""
        self._tasks.add(asyncio.create_task(coroutine, name=name))

    async def watch(self) -> None:
        """Wait until any background task ends, and raise its error.

        Raises:
            Exception: the task's own error.
            InternalError: the task ended without an error.
        """
        done, _ = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        task = done.pop()
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error
        raise InternalError(f"the {task.get_name()} stopped unexpectedly")

    async def cancel(self) -> None:
        """Cancel all background tasks, and wait until they have ended."""
        pending = self._tasks
        while pending:
            for task in pending:
                task.cancel()
            # Cancel again after a timeout, because redis-py may swallow a cancellation while it reconnects.
            _, pending = await asyncio.wait(pending, timeout=_CANCEL_AGAIN)


class Server(Protocol):
    """A server that `serve_until_signal` can run."""

    async def start(self) -> None:
        """Start serving."""

    async def run(self) -> None:
        """Wait until one of the server's background tasks fails, and raise its error."""

    async def stop(self) -> None:
        """Shut down gracefully. Called once if `start` has succeeded, even if a background task has failed."""


async def serve_until_signal(server: Server) -> None:
    """Run a server until SIGTERM, SIGINT or the failure of a background task, then shut it down gracefully.

    Raises:
        Exception: the failed task's error, or else an error from `start` or `stop`.
    """
    signalled = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(_log_unhandled)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, signalled.set)
    await server.start()
    # Exclude the objects loaded so far, which are permanent, from garbage collection. Full collections then become
    # faster and more frequent.
    gc.freeze()
    running = asyncio.create_task(server.run())
    stopping = asyncio.create_task(signalled.wait())
    await asyncio.wait((running, stopping), return_when=asyncio.FIRST_COMPLETED)
    failure = running.exception() if running.done() else None
    running.cancel()
    stopping.cancel()
    if failure is not None:
        _log.error("a background task failed; stopping the server", exc_info=failure)
    try:
        await server.stop()
    finally:
        if failure is not None:
            raise failure  # takes precedence over an error from `stop`, which is in the log


def _log_unhandled(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log the event loop's unhandled errors. A ConnectionError is logged only at DEBUG level."""
    if isinstance(context.get("exception"), ConnectionError):
        _log.debug("%s: %r", context["message"], context["exception"])
    else:
        loop.default_exception_handler(context)


async def in_order(*steps: Callable[[], Awaitable[object] | None]) -> None:
    """Run shutdown steps in order, continuing after a step that fails.

    Raises:
        Exception: the first failure. All failures are in the log.
    """
    failures: list[Exception] = []
    for step in steps:
        try:
            if (ended := step()) is not None:
                await ended
        except Exception as error:  # noqa: BLE001 - the steps after it must not be skipped
            _log.error("a shutdown step failed", exc_info=error)
            failures.append(error)
    if failures:
        raise failures[0]


async def together(*work: Awaitable[object]) -> None:
    """Run awaitables concurrently, and wait for all of them even if some fail.

    Raises:
        BaseException: the error of the first awaitable that failed, in argument order.
    """
    for result in await asyncio.gather(*work, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
