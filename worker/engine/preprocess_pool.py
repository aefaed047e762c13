"""The decoding thread pool. Interactive work has priority, and bulk work runs while the device's queue has capacity."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from typing import NamedTuple, ParamSpec, TypeAlias, TypeVar

from zoofleet.worker.engine.fair_queue import BULK_SHARE

__all__ = ["Decoders", "Part"]

_P = ParamSpec("_P")
_T = TypeVar("_T")

_Work: TypeAlias = Callable[[], object]


class Part(NamedTuple):
    """A piece of work, which must not raise, and the bytes that are reserved for its inputs while it runs."""

    work: _Work
    nbytes: int = 0


class Decoders(Executor):
    """A thread pool with an interactive and a bulk queue. While both wait, three of four started parts are interactive.

    A bulk part covers many images, so one extra thread serves interactive work while any bulk part is running.

    Args:
        threads: number of threads.
        prepare: the initializer, called once in each thread.
        has_capacity: returns whether work may start, given the reserved bytes and whether the work is bulk. It is
            skipped for interactive work that reserves no bytes. Call `wake` when its answer may have become true.
    """

    def __init__(self, threads: int, prepare: Callable[[], object], has_capacity: Callable[[int, bool], bool]) -> None:
        self._prepare = prepare
        self._has_capacity = has_capacity
        self._interactive: deque[Part] = deque()
        self._bulk: deque[Part] = deque()
        self._reserved = 0
        self._in_a_row = 0
        """The number of interactive parts started while bulk work waited, since the last bulk part."""
        self._closed = False
        self._changed = threading.Condition()
        self._limit = threads
        self._running = {False: 0, True: 0}
        """The number of running parts, keyed by whether they are bulk."""
        self._threads = [
            threading.Thread(target=self._run, name=f"decode_{i}", daemon=True) for i in range(threads + 1)
        ]
        for thread in self._threads:
            thread.start()

    def post(self, work: _Work, *, bulk: bool) -> None:
        """Queue work without returning a future. The work must not raise.

        Raises:
            RuntimeError: the threads are shut down.
        """
        with self._changed:
            if self._closed:
                raise RuntimeError("cannot accept work after shutdown")
            (self._bulk if bulk else self._interactive).append(Part(work))
            if self._may_begin(bulk=bulk):
                self._changed.notify()

    def divide(self, parts: Sequence[Part], *, bulk: bool) -> None:
        """Run the first part in the calling pool thread, and queue the rest. If memory is short, queue all of them."""
        first = parts[0]
        with self._changed:
            if first.nbytes and not self._fits(first, bulk=bulk):
                self.resume(parts, bulk=bulk)
                return
            self._reserved += first.nbytes
            self.resume(parts[1:], bulk=bulk)
        first.work()
        if first.nbytes:
            with self._changed:
                self._reserved -= first.nbytes

    def resume(self, parts: Sequence[Part], *, bulk: bool) -> None:
        """Put the remaining parts of the calling thread's work at the front of the queue."""
        if parts:
            with self._changed:
                (self._bulk if bulk else self._interactive).extendleft(reversed(parts))
                self._changed.notify(len(parts))

    def submit(self, fn: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Future[_T]:
        """Queue a function call as interactive work, and return its future."""
        future: Future[_T] = Future()

        def call() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                result = fn(*args, **kwargs)
            except BaseException as error:  # noqa: BLE001 - the caller gets it through the future
                future.set_exception(error)
            else:
                future.set_result(result)

        self.post(call, bulk=False)
        return future

    def wake(self) -> None:
        """Check again whether there is capacity for queued work, and wake a thread if so."""
        if self._bulk or self._interactive:
            with self._changed:
                self._wake_one()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Take no more work.

        Args:
            wait: whether to wait for the threads.
            cancel_futures: whether to discard the queued work.
        """
        with self._changed:
            self._closed = True
            if cancel_futures:
                self._interactive.clear()
                self._bulk.clear()
            self._changed.notify_all()
        if wait:
            for thread in self._threads:
                thread.join()

    def _run(self) -> None:
        self._prepare()
        while True:
            with self._changed:
                while (bulk := self._next()) is None:
                    if self._closed:  # threads that are still working will drain the queues
                        return
                    self._changed.wait()
                work, nbytes = (self._bulk if bulk else self._interactive).popleft()
                self._running[bulk] += 1
                self._reserved += nbytes
                self._wake_one()
            work()
            del work  # do not keep the item alive while waiting for the next one
            with self._changed:
                self._running[bulk] -= 1
                self._reserved -= nbytes

    def _wake_one(self) -> None:
        """Wake one thread if work may start. That thread wakes the next one after reserving its bytes."""
        if self._is_due(bulk=False) or self._is_due(bulk=True):
            self._changed.notify()

    def _fits(self, part: Part, *, bulk: bool) -> bool:
        return not (bulk or part.nbytes) or self._has_capacity(self._reserved, bulk) or self._closed

    def _is_due(self, *, bulk: bool) -> bool:
        queue = self._bulk if bulk else self._interactive
        return bool(queue) and self._may_begin(bulk=bulk) and self._fits(queue[0], bulk=bulk)

    def _may_begin(self, *, bulk: bool) -> bool:
        return sum(self._running.values()) < self._limit or (not bulk and self._running[True] > 0 and not self._closed)

    def _next(self) -> bool | None:
        """Return whether the next work is bulk, or None if none may begin."""
        bulk_waits, interactive_waits = self._is_due(bulk=True), self._is_due(bulk=False)
        if interactive_waits and not (bulk_waits and self._in_a_row >= BULK_SHARE - 1):
            self._in_a_row += bulk_waits
            return False
        if bulk_waits:
            self._in_a_row = 0
            return True
        return None
