"""Keeps a caller's iterable on one thread that no other call needs."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar, copy_context
from queue import Empty, SimpleQueue
from typing import Final, TypeAlias

from zoofleet._portable import WINDOWS

Steps: TypeAlias = SimpleQueue[tuple[Callable[[], None], Future[None]] | None]
"""The work for a thread, which ends with None."""

callers_steps: Final[ContextVar[Steps | None]] = ContextVar("callers_steps", default=None)
"""Set in the task of a blocking call whose thread reads the input."""


def serve(steps: Steps, relayed: type[BaseException]) -> None:
    """Run steps until they end. Exceptions of the type `relayed` go to the task that waits for the step."""
    while True:
        with suppress(Empty):  # on Windows, Ctrl-C does not interrupt a blocking wait
            if (step := steps.get(timeout=0.1 if WINDOWS else None)) is None:
                return
            if step[1].set_running_or_notify_cancel():
                try:
                    step[0]()
                except relayed as error:
                    step[1].set_exception(error)
                else:
                    step[1].set_result(None)
            del step  # an idle thread must not keep its input alive


class InputThread:
    """The thread of the blocking caller if it is available, or else a new one, which does not delay the exit."""

    def __init__(self) -> None:
        self._steps = callers_steps.get()
        self._end: Callable[[], object] = lambda: None

    async def run(self, work: Callable[[], None]) -> None:
        """Call `work` in the thread."""
        if self._steps is None:
            self._steps = SimpleQueue()
            self._end = weakref.finalize(self, self._steps.put, None)
            arguments = (serve, self._steps, BaseException)
            threading.Thread(target=copy_context().run, args=arguments, name="zoofleet-input", daemon=True).start()
        done: Future[None] = Future()
        self._steps.put((work, done))
        await asyncio.wrap_future(done)

    def close(self) -> None:
        """Let a new thread end after its current step."""
        self._end()
