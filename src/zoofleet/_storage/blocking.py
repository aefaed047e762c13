"""Runs the steps of a storage operation in the calling thread."""

from __future__ import annotations

import weakref
from collections.abc import Generator
from contextlib import closing
from typing import Any, Final, TypeVar

from zoofleet._storage import calls
from zoofleet._storage.curl import Curl, Transfer
from zoofleet._storage.steps import Request, Response, Steps

__all__ = ["Blocking"]

_T = TypeVar("_T")

_POLL_SECONDS: Final = 0.25
_MAX_IDLE_CURLS: Final = 32
"""Maximum idle `Curl` instances that are kept for reuse. Each thread with a request in progress uses one."""
_CONNECTIONS_PER_THREAD: Final = 2
"""Connections that each `Curl` keeps open. With `_MAX_IDLE_CURLS`, this bounds the idle connections to all hosts."""


class Blocking:
    """Runs storage operations in the calling thread, and keeps connections open for reuse. Thread-safe.

    An operation is a generator of steps: HTTP requests, sleeps and blocking functions (see `steps.py`). If the steps
    run within a `calls.Call`, stopping the call aborts them.
    """

    def __init__(self) -> None:
        self._idle: list[Curl] = []
        weakref.finalize(self, _close_all, self._idle).atexit = False

    def run(self, steps: Steps[_T]) -> _T:
        """Run the steps to completion, and return the generator's return value."""
        with closing(self.advance(steps)) as advancing:
            while True:
                try:
                    next(advancing)
                except StopIteration as end:
                    value: _T = end.value
                    return value

    def advance(self, steps: Steps[_T]) -> Generator[None, None, _T]:
        """Run the steps, yielding after each wait for network data so that the caller can process the bytes received.

        Closing the generator aborts the request.
        """
        outcome: Any = None
        with closing(steps):
            while True:
                try:
                    step = steps.throw(outcome) if isinstance(outcome, Exception) else steps.send(outcome)
                except StopIteration as end:
                    value: _T = end.value
                    return value
                try:
                    if isinstance(step, Request):
                        outcome = yield from self._send(step)
                    elif callable(step):
                        outcome = step()
                    else:
                        calls.sleep(step)
                        outcome = None
                except Exception as error:  # noqa: BLE001 - thrown into the generator
                    outcome = error

    def _send(self, request: Request) -> Generator[None, None, Response | Exception]:
        try:
            curl = self._idle.pop()
        except IndexError:
            curl = Curl(_CONNECTIONS_PER_THREAD)
        outcomes: list[Response | Exception] = []
        transfer = Transfer(request, lambda _: calls.progress(), outcomes.append)
        try:
            calls.progress()
            curl.start(transfer)
            while not outcomes:
                calls.raise_if_stopped()
                curl.poll(_POLL_SECONDS)
                yield
        finally:
            curl.abort(transfer)
            if len(self._idle) < _MAX_IDLE_CURLS:
                self._idle.append(curl)
            else:
                curl.close()
        return outcomes[0]


def _close_all(idle: list[Curl]) -> None:
    for curl in idle:
        curl.close()
