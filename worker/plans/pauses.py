"""Lets the search process time plans on a GPU while the worker runs no batch on it."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Final

from zoofleet.errors import UnavailableError

__all__ = ["granting", "paused"]

_ASK: Final = b"?"
_GRANT: Final = b"!"
_DONE: Final = b"."

_MAX_SECONDS: Final = 2.0
"""Longest pause. After it the worker resumes, even if the measurement has not ended."""


@contextlib.contextmanager
def paused(worker: socket.socket | None) -> Iterator[None]:
    """In the search process: wait until the worker pauses, and let it resume after the block."""
    if worker is None:
        yield
        return
    worker.send(_ASK)
    worker.recv(1)
    try:
        yield
    finally:
        worker.send(_DONE)


@contextlib.contextmanager
def granting(between_batches: Callable[[Callable[[], None]], Future[None]]) -> Iterator[int]:
    """In the worker: grant pauses within the block, and yield the file descriptor for the search process."""
    ours, theirs = socket.socketpair()

    def pause() -> None:
        ours.send(_GRANT)
        ours.settimeout(_MAX_SECONDS)
        with contextlib.suppress(TimeoutError):
            ours.recv(1)
        ours.settimeout(None)

    def serve() -> None:
        with ours, contextlib.suppress(OSError, UnavailableError):  # the search or the worker has ended
            while message := ours.recv(1):
                if message == _ASK:
                    between_batches(pause).result()

    threading.Thread(target=serve, name="pauses", daemon=True).start()
    with theirs:
        yield theirs.fileno()
