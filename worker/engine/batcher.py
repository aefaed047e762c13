"""The device's threads: run batches."""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Final, NoReturn

import torch

from zoofleet._catalog import ModelName
from zoofleet.errors import (
    UnavailableError,
)
from zoofleet.worker.engine.batch_sizes import BatchSizes
from zoofleet.worker.engine.costs import ItemCosts
from zoofleet.worker.engine.fair_queue import Entry, Taken, Turns
from zoofleet.worker.engine.measurements import Measurements
from zoofleet.worker.engine.recovery import Recovery, drop
from zoofleet.worker.runtime.device import overflow
from zoofleet.worker.runtime.device.devices import use_threads
from zoofleet.worker.runtime.device.stacks import Stacked
from zoofleet.worker.runtime.device.transfer import Transfer
from zoofleet.worker.runtime.runners.plan import Plan
from zoofleet.worker.runtime.runners.runner import Raw

__all__ = ["Batch", "Batcher"]

_BULK_ROOM: Final = 0.75
"""Share of the waiting inputs' bytes from which on no more bulk items are prepared: interactive ones find room."""

_FILL_SECONDS: Final = 0.25
"""Maximum time that an idle device waits for a bulk batch to fill. It exceeds the decoding of a run."""

_OVERTAKES: Final = 2.0
"""An item overtakes batches that take that many times as long as it does on one thread, or longer."""


@dataclass(frozen=True, slots=True, eq=False)
class Batch:
    """A forward pass that has begun.

    Attributes:
        model: the model that runs.
        start_time: the time at which it began, in seconds since the epoch.
    """

    model: ModelName
    start_time: float = field(default_factory=time.time)


@dataclass(slots=True)
class _Flight:
    """A batch that the device has been given.

    Attributes:
        taken: its items.
        batch: what is said of it.
        began: when it was given to the device, by the clock.
        device_began: the same by the device's time.
        wait: waits for its outputs.
    """

    taken: Taken
    batch: Batch
    began: float
    device_began: float
    wait: Callable[[], Sequence[Raw]]


@dataclass(slots=True, eq=False)
class _Lane:
    """A thread that gives batches to the device.

    Attributes:
        flights: the batches that it has given, the first one first.
        running: the one that the device is in, None while there is none.
        landed: when its last batch was done, by the device's time.
        threads: CPU threads that its batch computes on, 0 while it waits for one.
        count: the items of that batch.
        bulk_seconds: how long that batch is expected to take where all of it is bulk, else 0.
        work: notified when there may be one.
    """

    work: threading.Condition
    flights: deque[_Flight] = field(default_factory=deque)
    running: Batch | None = None
    landed: float = 0.0
    threads: int = 0
    count: int = 0
    bulk_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class _Call:
    """A function that waits to run in the device's thread, on behalf of a model."""

    model: ModelName
    function: Callable[[], None]
    future: Future[None] = field(default_factory=Future)


def _unmeasured(*_: object) -> AbstractContextManager[None]:
    return contextlib.nullcontext()


def _outputs(batch: list[Entry]) -> Sequence[Raw]:
    first = batch[0]
    outputs = first.runner.forward([entry.prepared for entry in batch], first.plan)
    if isinstance(outputs, Stacked) and first.options is not None:
        return first.runner.select(outputs, [entry.options for entry in batch])
    return outputs


class Batcher:
    """Runs prepared items in batches.

    As soon as the device is idle it takes what is there, up to a full batch. It waits briefly only for bulk items that
    are being decoded: an idle device means that the host is the bottleneck, and each batch costs the host GIL time.
    Items of one model, plan and key share a batch whichever streams they come from; `Turns` says who goes next, and
    `BatchSizes` how many of them. On a GPU, the next batch of the same model is launched before the last one is waited
    for, unless the model's forward pass waits for the device. A batch that fails is run again in halves, so that only
    the item at fault ends in an error.

    Two CPU threads compute a batch each where more wait than one: together on one batch, they would wait for each other
    after each operator, and for the Python between them. A batch that is alone, with no other item on its way, gets
    both, always from the same thread, since OpenMP has a team for each.

    A forward pass cannot be interrupted. So where a CPU is taken up by long batches of bulk, a short interactive item
    overtakes them on a further thread, and the system shares the cores between them.

    Args:
        threads: CPU threads that compute.
        max_bytes: bytes of inputs that may wait. `add` blocks while there are more.
        transfer: the way to the device.
        lost: called in a device's thread where the device is lost with all that it was given. Must end the process.
        clock: the time in seconds from any beginning.
        has_taken: called in a device's thread whenever `has_capacity` may have become true.
        expects_more: says how many further items are being prepared, for which a batch leaves a thread.
        measured: makes the context of each forward pass from its model, plan, key and number of items.
        evict_idle: evicts an idle model other than the given one, and returns whether there was one.
    """

    def __init__(
        self,
        threads: int,
        max_bytes: int,
        transfer: Transfer,
        lost: Callable[[BaseException], NoReturn],
        clock: Callable[[], float] = time.monotonic,
        *,
        has_taken: Callable[[], object] = lambda: None,
        expects_more: Callable[[], int] = lambda: 0,
        measured: Callable[[ModelName, Plan, tuple[int, ...], int], AbstractContextManager[None]] = _unmeasured,
        evict_idle: Callable[[ModelName], bool] = lambda _: False,
    ) -> None:
        self._has_taken = has_taken
        self._expects_more = expects_more
        self._measured = measured
        self.is_abandoned = False
        """Whether nobody waits for the device any more."""
        self._video_count = 0
        self.costs = ItemCosts()
        """What items have cost the device."""
        self.measurements = Measurements()
        """What metrics say of the items."""
        self._threads = threads
        self._max_bytes = max_bytes
        self._transfer = transfer
        self._recovery = Recovery(transfer, lost, self._shrink, evict_idle)
        self._calls: deque[_Call] = deque()
        self._clock = clock
        self._device_time = 0.0
        self._seen = clock()  # when the device's time was looked at last
        self._bytes = 0
        self._sizes = BatchSizes()
        self._turns = Turns(
            self._sizes.most,
            few_sizes=transfer.wants_few_sizes,
            is_steady=transfer.wants_steady_shapes,
            call_divisor=4 if transfer.is_time_shared else 2,  # a GPU loses more with small batches
        )
        self._feeders = ThreadPoolExecutor(transfer.depth, "feeder", use_threads, (max(threads // transfer.depth, 1),))
        self._closed = False
        self._lock = threading.Lock()
        self._room = threading.Condition(self._lock)
        self._lanes = [_Lane(threading.Condition(self._lock)) for _ in range(transfer.lanes(threads))]
        self._overtaking = _Lane(threading.Condition(self._lock)) if transfer.is_time_shared else None
        self._all = [*self._lanes, self._overtaking] if self._overtaking else self._lanes
        self._running = [threading.Thread(target=self._run, args=(x,), name="device", daemon=True) for x in self._all]
        for thread in self._running:
            thread.start()

    @property
    def lane_count(self) -> int:
        """How many batches may compute at once, beside one short item."""
        return len(self._lanes)

    @property
    def running(self) -> Batch | None:
        """The forward pass that the device has been in for the longest, None while it is idle."""
        batches = [batch for lane in self._all if (batch := lane.running) is not None]
        return min(batches, key=lambda batch: batch.start_time, default=None)

    @property
    def is_alive(self) -> bool:
        """Whether the device's threads run."""
        return all(thread.is_alive() for thread in self._running)

    def has_capacity(self, reserved: int, bulk: bool) -> bool:
        """Return whether more items may be prepared, while inputs of `reserved` bytes are being prepared."""
        return self._bytes + reserved < (_BULK_ROOM if bulk else 1) * self._max_bytes or self._closed

    @contextlib.contextmanager
    def beside_decoder(self) -> Iterator[None]:
        """Leave a thread to the process that decodes a video file. OpenMP's would only spin and take its core."""
        self._video_count += 1
        try:
            yield
        finally:
            self._video_count -= 1

    def add(self, *entries: Entry) -> None:
        """Queue a run's items. Blocks while `max_bytes` or more wait, until the device has taken some of them.

        A bulk item never blocks, since others would have to wait for its thread; ask `has_capacity` before it is made.

        Raises:
            UnavailableError: the batcher is closed.
        """
        with self._lock:
            self._room.wait_for(lambda: entries[0].bulk or self._bytes < self._max_bytes or self._closed)
            if self._closed:
                raise UnavailableError("the worker is shutting down")
            now, is_first = self._clock(), not self._turns
            for entry in entries:
                entry.queued = now
                self._turns.add(entry)
            self._bytes += self._held_bytes(entries)
            if is_first or not self._is_filling():
                self._wake()

    def between_batches(self, model: ModelName, function: Callable[[], None]) -> Future[None]:
        """Call a function in the device's thread while no batch is in flight. Calls and batches alternate.

        Raises:
            UnavailableError: the batcher is closed.
        """
        call = _Call(model, function)
        call.future.set_running_or_notify_cancel()
        with self._lock:
            if self._closed:
                raise UnavailableError("the worker is shutting down")
            self._calls.append(call)
            self._lanes[0].work.notify()
        return call.future

    def close(self) -> None:
        """Drop what waits. Blocks until the device is done with what it runs, unless it has been abandoned."""
        self._refuse()
        if not self.is_abandoned:
            for thread in self._running:
                thread.join()
        self._feeders.shutdown(wait=False)

    def abandon(self) -> None:
        """Take no more items, and wait no more for the device, which hangs."""
        self.is_abandoned = True
        self._refuse()

    def _held_bytes(self, entries: Sequence[Entry]) -> int:
        held = self._transfer.held_bytes  # the inputs of a model in another process are not pinned
        return sum(each.prepared.nbytes if each.runner.has_process else held(each.prepared.nbytes) for each in entries)

    def _refuse(self) -> None:
        with self._lock:
            self._closed = True
            for lane in self._all:
                lane.work.notify()
            self._room.notify_all()
            while self._calls:
                self._calls.popleft().future.set_exception(UnavailableError("the worker is shutting down"))
        self._has_taken()

    def _run(self, lane: _Lane) -> None:
        self._transfer.attach()
        threads = 0
        while True:
            with self._lock:
                if not lane.flights:
                    self._pass_time()
                    lane.threads, lane.count, lane.bulk_seconds = 0, 0, 0.0
                    self._wait_for_batch(lane)
                if self._closed:
                    left = self._turns.clear() if lane is self._lanes[0] else []
                    break
                taken = self._take(lane) if self._turns else None
                call = self._calls.popleft() if self._has_call(lane) else None
            if taken is not None:
                if threads != lane.threads:
                    threads = lane.threads
                    use_threads(threads)
                self._has_taken()
                drop(taken.dropped)
            if taken is not None and taken.batch:
                self._overlap(lane, taken)
            else:
                self._land_all(lane)
            if call is not None:
                self._call(lane, call)
            del taken, call  # not to hold the inputs, and the model, until the next batch
        self._land_all(lane)
        for entry in left:
            entry.done(UnavailableError("the worker is shutting down"))

    def _overlap(self, lane: _Lane, taken: Taken) -> None:
        """Launch a batch, and leave it in flight if the next launch can neither delay it nor be charged to it."""
        if lane.flights and lane.flights[-1].taken.group[:2] != taken.group[:2]:
            self._land_all(lane)
        self._launch(lane, taken)
        if taken.batch[0].runner.waits_for_device:
            self._land_all(lane)
        elif len(lane.flights) >= self._transfer.depth:
            self._land(lane)

    def _has_call(self, lane: _Lane) -> bool:
        return bool(self._calls) and lane is self._lanes[0]

    def _call(self, lane: _Lane, call: _Call) -> None:
        self._land_all(lane)
        lane.running = Batch(call.model)  # for the hang timeout
        try:
            call.function()
        except Exception as error:  # noqa: BLE001 - the caller gets it
            call.future.set_exception(error)
        else:
            call.future.set_result(None)
        lane.running = None

    def _wait_for_batch(self, lane: _Lane) -> None:
        """Wait, under the lock, until the lane should take a batch or the batcher is closed."""

        def has_work() -> bool:
            return self._closed or self._has_call(lane) or (bool(self._turns) and self._may_begin(lane))

        while True:
            lane.work.wait_for(has_work)
            lane.work.wait_for(lambda: self._closed or not self._is_filling(), _FILL_SECONDS)
            if has_work():  # another lane may have taken the items
                return

    def _is_filling(self) -> bool:
        return self._turns.is_partial_bulk and self._expects_more() > 0 and self.has_capacity(0, bulk=True)

    def _may_begin(self, lane: _Lane) -> bool:
        """Whether a lane that waits may take a batch: the first one always, another one beside that."""
        if lane is self._overtaking:
            return self._overtaker() is not None
        first = self._lanes[0]
        return lane is first or 0 < first.threads < self._threads

    def _overtaker(self) -> str | None:
        """Return the model of an interactive item that should not wait for the batches that run, if there is one."""
        wait = min(lane.bulk_seconds for lane in self._lanes if lane.threads or self._may_begin(lane))
        if not wait:
            return None
        most = wait / _OVERTAKES / self._threads  # in seconds of the whole device
        return self._turns.first_interactive(lambda model: 0 < self.costs.of(model) <= most)

    def _wake(self) -> None:
        """Let a lane look for work, if one may."""
        for lane in self._all:
            if not lane.threads and self._may_begin(lane):
                lane.work.notify()
                return

    def _take(self, lane: _Lane) -> Taken:
        overtaker = self._overtaker() if lane is self._overtaking else None
        running = sum(other.count for other in self._lanes if other is not lane)
        if overtaker:
            taken = self._turns.take_interactive(overtaker)
        else:
            taken = self._turns.take(len(self._lanes), running, self._expects_more())
        lane.count = len(taken.batch)
        self._bytes -= self._held_bytes((*taken.batch, *taken.dropped))
        self._room.notify_all()
        self._pass_time()
        if overtaker:
            lane.threads = 1
        elif (
            self._turns
            or self._video_count
            or self._expects_more()
            or any(other.threads for other in self._all if other is not lane)
        ):
            lane.threads = self._threads // len(self._lanes)
        else:
            lane.threads = self._threads
        if all(entry.bulk for entry in taken.batch):
            lane.bulk_seconds = self.costs.of(taken.group[0]) * len(taken.batch) * self._threads / lane.threads
        if self._turns:
            self._wake()
        return taken

    def _launch(self, lane: _Lane, taken: Taken) -> None:
        """Give a batch to the device, and the answers where it fails at once."""
        batch = Batch(taken.batch[0].runner.name)
        with self._lock:
            began, device_began = self._clock(), self._pass_time()
        lane.running = lane.running or batch
        try:
            wait = self._forward(taken.batch)
        except Exception as error:  # noqa: BLE001 - a model may raise anything, and the device must go on
            reason = self._recovery.reason(taken, error)
        else:
            lane.flights.append(_Flight(taken, batch, began, device_began, wait))
            return
        with self._lock:
            if not self._closed:  # or a model that fails slowly would always be next
                self._turns.charge(taken, self._pass_time() - device_began)
        self._next_runs(lane)
        self._recovery.recover(taken, reason, functools.partial(self._rerun, lane))

    def _forward(self, batch: list[Entry]) -> Callable[[], Sequence[Raw]]:
        """Begin a forward pass, and return what waits for its outputs."""
        shape = (batch[0].runner.name, batch[0].plan, batch[0].prepared.key, len(batch))
        forward = functools.partial(_outputs, batch)
        if batch[0].runner.has_process and self._transfer.depth > 1:  # one batch is copied while the other computes
            return self._feeders.submit(torch.inference_mode()(forward)).result
        with torch.inference_mode(), self._measured(*shape):
            return overflow.checked(forward, self._transfer)

    def _land(self, lane: _Lane) -> None:
        """Wait for the batch that was launched first, and give the answers."""
        flight = lane.flights.popleft()
        taken = flight.taken
        try:
            outputs = flight.wait()
        except Exception as error:  # noqa: BLE001 - as above: on CUDA, faults show only here
            reason = self._recovery.reason(taken, error)
        else:
            self._note(lane, flight)
            self._next_runs(lane)
            for entry, output in zip(taken.batch, outputs, strict=True):
                entry.done(output)
            return
        del flight
        self._next_runs(lane)
        self._recovery.recover(taken, reason, functools.partial(self._rerun, lane))

    def _land_all(self, lane: _Lane) -> None:
        while lane.flights:
            self._land(lane)

    def _note(self, lane: _Lane, flight: _Flight) -> None:
        """Learn how much of the device's time a batch took, from the end of the one before if that was later."""
        now, taken = self._clock(), flight.taken
        with self._lock:
            landed = self._pass_time()
            seconds = landed - max(flight.device_began, lane.landed)
            lane.landed = landed
            self.costs.ran(taken.group[0], len(taken.batch), seconds)
            self.measurements.ran(taken.batch, flight.began, now, seconds)
            self._sizes.ran(taken.group, len(taken.batch), taken.batch[0].prepared.max_batch, seconds)
            if not self._closed:  # else the turns are cleared
                self._turns.charge(taken, seconds)

    def _pass_time(self) -> float:
        """Return the device's time, which passes at half the speed for each of two batches that run at once.

        Called under the lock, and before the number of batches changes.
        """
        now = self._clock()
        self._device_time += (now - self._seen) / max(sum(lane.threads > 0 for lane in self._all), 1)
        self._seen = now
        return self._device_time

    @staticmethod
    def _next_runs(lane: _Lane) -> None:
        lane.running = lane.flights[0].batch if lane.flights else None

    def _shrink(self, taken: Taken) -> int:
        with self._lock:
            return self._sizes.exhausted(taken.group, len(taken.batch))

    def _rerun(self, lane: _Lane, taken: Taken) -> None:
        """Run part of a failed batch to its end."""
        self._launch(lane, taken)
        self._land_all(lane)
