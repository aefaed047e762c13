"""An item's way through the worker: prepare (decode and preprocess), batch, forward, finish.

Each step hands on to the next: a decoding thread, the device's thread, an encoding thread, and back to the event loop.
Where nothing else is on its way, the device's thread makes the answer of a classifier itself.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Generic, NoReturn, TypeAlias, TypeVar

from zoofleet._catalog import ModelName
from zoofleet._serving.faults import fault
from zoofleet._values.results import Outcome
from zoofleet._values.tasks import Precision
from zoofleet.errors import CancelledError, ResourceExhaustedError, ZoofleetError
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.engine.batcher import Batcher
from zoofleet.worker.engine.fair_queue import Entry
from zoofleet.worker.engine.full_images import FullImages
from zoofleet.worker.engine.items import Item, UnreadItem
from zoofleet.worker.engine.postprocess_pool import Encoders
from zoofleet.worker.engine.preprocess_pool import Decoders
from zoofleet.worker.plans.planner import Planner
from zoofleet.worker.plans.search_client import Serving
from zoofleet.worker.runtime.cache.loading import warm_up
from zoofleet.worker.runtime.cache.model_cache import ModelUse, Residency
from zoofleet.worker.runtime.device.devices import find_device, use_threads
from zoofleet.worker.runtime.device.memory import is_out_of_memory
from zoofleet.worker.runtime.device.transfer import DeviceLostError, transfer_for
from zoofleet.worker.runtime.runners.runner import Raw, Runner

__all__ = ["ITEM_COUNTS", "Encode", "ModelCounts", "Pipeline", "Spec", "Work"]

_T = TypeVar("_T")
_Answer = TypeVar("_Answer")


_RESERVED_SHARE: Final = 8
"""One in so many slots, and at least one of several, is never taken by bulk items: interactive ones need not wait."""

ITEM_COUNTS: Final[ContextVar[Counter[str] | None]] = ContextVar("item_counts", default=None)
"""Where `Pipeline.run` counts the current call's items by model, tiles and crops included."""

Encode: TypeAlias = Callable[[Outcome | ZoofleetError, Precision], _Answer]
"""Makes the caller's answer of an item's outcome, or of the error in its place, and of the precision that it ran at."""


@dataclass(frozen=True, slots=True)
class Spec:
    """What to do with an item.

    Attributes:
        model: the model.
        options: the task's options, of the class that the model's runner names.
        precision: what the client asks for.
        bulk: whether the item yields to those that somebody waits for.
        deadline: the time after which the item does not run, in milliseconds since the epoch; None for never.
        observe: called in the thread that makes the answer, once that is made, with the item as the device had it, and
            when the answer began to be made, by the monotonic clock. None for nothing.
    """

    model: ModelName
    options: Any
    precision: Precision
    bulk: bool = False
    deadline: int | None = None
    observe: Callable[[Entry, float], object] | None = None


@dataclass(slots=True)
class ModelCounts:
    """What the items of a model have come to since the worker started.

    Attributes:
        item_count: items answered with a result.
        item_seconds: time from their arrival at the model to their results, all together.
        decode_seconds: the part in which they were decoded and preprocessed.
        wait_seconds: the part in which they waited for the device.
        forward_seconds: the part in which the device ran their batches.
        encode_seconds: the part in which their answers were made.
        error_count: items answered with an error.
        error_seconds: the same of these.
        last_time: when the last item was answered, in seconds since the epoch.
    """

    item_count: int = 0
    item_seconds: float = 0.0
    decode_seconds: float = 0.0
    wait_seconds: float = 0.0
    forward_seconds: float = 0.0
    encode_seconds: float = 0.0
    error_count: int = 0
    error_seconds: float = 0.0
    last_time: float = 0.0


class Work(Generic[_Answer]):
    """An item on its way.

    Args:
        use: the use of the model, which ends with the work.
        spec: what to do with the item.
        encode: makes the caller's answer.
        ended: called in the event loop once, with the answer, or with None where the work was cancelled before.
    """

    __slots__ = ("_ended", "_entry", "encode", "spec", "start", "use")

    def __init__(
        self, use: ModelUse, spec: Spec, encode: Encode[_Answer], ended: Callable[[_Answer | None], object]
    ) -> None:
        self.use = use
        self.spec = spec
        self.encode = encode
        self.start = time.monotonic()
        self._entry: Entry | None = None
        self._ended: Callable[[_Answer | None], object] | None = ended

    @property
    def cancelled(self) -> bool:
        """Whether nobody wants the answer any more."""
        return self._ended is None

    def cancel(self) -> bool:
        """Drop the item unless it is running already. Returns whether it was neither answered nor cancelled."""
        ended, self._ended = self._ended, None
        if self._entry is not None:
            self._entry.cancelled = True
        if ended is not None:
            ended(None)
        return ended is not None

    def enter(self, entry: Entry) -> None:
        """Have `cancel` reach the item in the device's queue too."""
        self._entry = entry
        if self.cancelled:
            entry.cancelled = True

    @property
    def entry(self) -> Entry:
        """The item in the device's queue, from `enter` until `resolve`."""
        assert self._entry is not None  # noqa: S101 - it is asked for by what the entry calls
        return self._entry

    def resolve(self, answer: _Answer) -> None:
        """Give back what the item held, and the answer to whoever waits for it. Called in the event loop."""
        self.use.release()
        self._entry = None  # it leads back here: without this, the input would stay in memory for a while
        ended, self._ended = self._ended, None
        if ended is not None:
            ended(answer)


class Pipeline:
    """Decoding threads, the device's thread and encoding threads, each handing on to the next without the event loop.

    Slots bound the items that wait for the decoders, the batcher bounds the bytes that wait for the device. Must be
    made and called in the event loop.

    Args:
        config: the worker's settings, for threads and limits.
        residency: the models of the device.
        lost: called in the device's thread where the device is lost with all that it was given. Must end the process.
    """

    def __init__(self, config: WorkerConfig, residency: Residency, lost: Callable[[BaseException], NoReturn]) -> None:
        threads = config.resolved_decode_threads()
        device = find_device(config.device)
        self._transfer = transfer_for(device)
        self._lost = lost
        self._unread: dict[Work[Any], bool] = {}
        """Works whose files are being read. The thread that pops one is responsible for it."""
        self._unprepared: set[Work[Any]] = set()
        self.batcher = Batcher(
            config.resolved_threads(),
            config.max_prepared_bytes,
            self._transfer,
            lost,
            has_taken=lambda: self.decoders.wake(),
            expects_more=lambda: len(self._unprepared),
            measured=residency.activations.measured,
            evict_idle=residency.evict_idle,
        )
        self.decoders: Decoders = Decoders(threads, self._start_decoder, lambda: self.batcher.has_bulk_room)
        """The threads that decode, for the decoding of whole videos too."""
        self.full_images = {bulk: FullImages(config, self.decoders) for bulk in (False, True)}
        """For tiles and crops, by whether an item is bulk: interactive ones must not wait behind those."""
        residency.activations.at_once = self.batcher.lane_count
        slots = config.resolved_inflight_items()
        self._slots = asyncio.Semaphore(slots)
        self._bulk_slots = asyncio.Semaphore(slots - max(slots // _RESERVED_SHARE, min(slots - 1, 1)))
        self._encoders: Encoders[Callable[[], None]] = Encoders(threads, lambda hand_over: hand_over())
        serving = None
        if device.type == "cuda":
            serving = Serving(residency.evict_idle, self.batcher.between_batches)
            residency.warm_up = self._warm_up
        self._planner = Planner(
            config, residency.activations.on_growth, serving, residency.plan_capacity, residency.idle_capacity
        )
        residency.check_device = self.check_device
        self._residency = residency
        residency.on_custom_unload = self._forget
        residency.load_int8 = self._planner.load_int8
        self._loop = asyncio.get_running_loop()
        self.inflight_count = 0
        """Items that `run` has begun with and that are not answered."""
        self.item_count = 0
        """Items answered."""
        self.error_count = 0
        """Items answered with an error."""
        self.counts: defaultdict[ModelName, ModelCounts] = defaultdict(ModelCounts)
        """The same by model, with the time that they took."""
        self.waiting: dict[ModelName, int] = {}
        """How many more items a scheduler has announced for a model, until the planner has seen the number."""

    def check_device(self, error: BaseException) -> None:
        """End the process if the device is lost. Call it, in any thread, after an unexpected error."""
        if isinstance(error, DeviceLostError) or self._transfer.is_lost():
            self._lost(error)

    def _start_decoder(self) -> None:
        use_threads(1)
        self._transfer.attach()

    async def _warm_up(self, runner: Runner[Any]) -> None:
        """Run a model once in the device's thread: cuDNN's plans and cuBLAS's workspace belong to a thread."""
        await asyncio.wrap_future(self.batcher.between_batches(runner.name, functools.partial(warm_up, runner)))

    def _forget(self, model: ModelName) -> None:
        self.counts.pop(model, None)
        self.waiting.pop(model, None)
        self.batcher.costs.forget(str(model))
        self.batcher.measurements.executions.pop(str(model), None)

    def idle_seconds(self) -> float:
        """Return for how long there has been no item."""
        last = max((counts.last_time for counts in self.counts.values()), default=0.0)
        return 0.0 if self.inflight_count else max(time.time() - last, 0.0)

    async def start(self, work: Callable[[], Coroutine[Any, Any, _T]], *, bulk: bool = False) -> asyncio.Task[_T]:
        """Start a task that works on one item, and calls `run` for it, once one of the slots is free.

        The slot is free again when the task is done, also where the task was cancelled before its first step. Bulk
        items never take the last slots.
        """
        await self._take_slot(bulk)
        task = asyncio.create_task(work())
        task.add_done_callback(lambda _: self._free_slot(bulk))
        return task

    async def post(
        self, spec: Spec, item: Item | UnreadItem, encode: Encode[_Answer], ended: Callable[[_Answer | None], object]
    ) -> Work[_Answer] | None:
        """Run a model on one item once one of the slots is free. No task waits for the answer, which would cost more.

        Args:
            spec: what to do with the item.
            item: what to run the model on.
            encode: makes the caller's answer, as in `run`.
            ended: called in the event loop once, with the answer, or with None where the work was cancelled before.

        Returns:
            What has the slot until it has ended. None where the model must be loaded first, for which `start` is.
        """
        await self._take_slot(spec.bulk)
        use = self._residency.acquire_loaded(spec.model)
        if use is None:
            self._free_slot(spec.bulk)
            return None

        def leave(answer: _Answer | None) -> None:
            self._free_slot(spec.bulk)
            if self._unread.pop(work, False):  # a read that hangs must not keep the model loaded
                self.inflight_count -= 1
                use.release()
            ended(answer)

        work = Work(use, spec, encode, leave)
        self.inflight_count += 1
        if isinstance(item, UnreadItem):
            self._unread[work] = True
            item.threads.submit(self._read, work, item)
        else:
            self._decode(work, item)
        return work

    def _read(self, work: Work[Any], item: UnreadItem) -> None:
        """Read an item's files, in a reading thread, and hand them to the decoders."""
        if work.cancelled:
            return
        if (encoded := item.read()) is None:
            self._loop.call_soon_threadsafe(lambda: work.cancel() and item.declined())
        elif self._unread.pop(work, False):
            self._decode(work, encoded)

    async def _take_slot(self, bulk: bool) -> None:
        if bulk:
            await self._bulk_slots.acquire()
        try:
            await self._slots.acquire()
        except BaseException:
            if bulk:
                self._bulk_slots.release()
            raise

    def _free_slot(self, bulk: bool) -> None:
        self._slots.release()
        if bulk:
            self._bulk_slots.release()

    async def run(self, spec: Spec, item: Item, encode: Encode[_Answer]) -> _Answer:
        """Run a model on one item. If the caller is cancelled, the item is dropped unless the device has begun with it.

        Args:
            spec: what to do with the item.
            item: what to run the model on.
            encode: makes the caller's answer. It is called in a thread, or in the event loop where the model cannot be
                used.

        Returns:
            What `encode` returned.
        """
        try:
            use = await self._residency.acquire(spec.model)
        except ZoofleetError as error:
            return encode(error, spec.precision)
        if (counts := ITEM_COUNTS.get()) is not None:
            counts[str(spec.model)] += 1
        answered: asyncio.Future[Any] = self._loop.create_future()

        def end(answer: _Answer | None) -> None:
            if not answered.done():
                answered.set_result(answer)

        # The use is the work's from here on: the device may need the model longer than the caller waits for the answer.
        work = Work(use, spec, encode, end)
        self.inflight_count += 1
        self._decode(work, item)
        try:
            answer: _Answer = await answered
        except asyncio.CancelledError:
            work.cancel()
            raise
        return answer

    def _decode(self, work: Work[Any], item: Item) -> None:
        self._unprepared.add(work)
        self.decoders.post(functools.partial(self._prepare, work, item), bulk=work.spec.bulk)

    def close(self) -> None:
        """Drop what waits, and finish what runs unless the device has been abandoned. Blocks until that is done."""
        self._planner.close()
        self.batcher.close()
        self.decoders.shutdown(wait=not self.batcher.is_abandoned, cancel_futures=True)
        self._encoders.close(wait=not self.batcher.is_abandoned)

    def _prepare(self, work: Work[Any], item: Item) -> None:
        """Make the model's input, in a decoding thread, and hand it to the device."""
        try:
            if work.cancelled:
                raise CancelledError("cancelled before it was decoded")
            began = time.monotonic()
            runner = work.use.runner
            prepared = item.prepare(runner, work.spec.options, work.spec.precision)
            self._plan(work.spec, runner, runner.shape_class(prepared))
            entry = Entry(
                runner,
                runner.plan(work.spec.precision, prepared),
                prepared,
                functools.partial(self._ran, work),
                bulk=work.spec.bulk,
                deadline=work.spec.deadline,
            )
            entry.decode_seconds = time.monotonic() - began
            work.enter(entry)
            self._unprepared.discard(work)
            self.batcher.add(entry)
        except ZoofleetError as error:
            self._fail(work, error)
        except Exception as error:  # noqa: BLE001 - one item must not end the others
            self.check_device(error)  # pinning memory is a CUDA call
            full = ResourceExhaustedError("the worker ran out of memory for this item", retry_after=1.0)
            self._fail(work, full if is_out_of_memory(error) else fault("preprocessing"))

    def _plan(self, spec: Spec, runner: Runner[Any], shape_class: tuple[int, ...]) -> None:
        if spec.precision is Precision.FAST:
            self._planner.start(runner, shape_class)
            self._planner.ask(runner, shape_class, is_bulk=spec.bulk)
        else:
            done = counts.item_count if (counts := self.counts.get(spec.model)) else 0
            seconds = self.batcher.costs.of(str(runner.name))
            self._planner.consider(runner, shape_class, done, seconds, self.waiting.pop(spec.model, 0))

    def _ran(self, work: Work[Any], raw: Raw | ZoofleetError) -> None:
        """Have the caller's answer made of what the device gave. Called in the device's thread."""
        step = functools.partial(self._finish, work, raw)
        if self.inflight_count == 1 and work.use.runner.finishes_at_once:
            self._encoders.run(step)  # nothing else is on its way, and to wake another thread would take longer
        else:
            self._encoders.post(step)

    def _finish(self, work: Work[Any], raw: Raw | ZoofleetError) -> Callable[[], None]:
        """Make the caller's answer of what the device gave, and return what hands it over in the event loop."""
        try:
            if isinstance(raw, ZoofleetError):
                raise raw
            began = time.monotonic()
            entry = work.entry
            outcome = work.use.runner.finish(entry.prepared, raw, work.spec.options)
            # Reduced pixels make a FAST request's result FAST, whichever plan has run.
            precision = work.spec.precision if entry.prepared.reduced_size else entry.plan.precision
            answer = work.encode(outcome, precision)
            if work.spec.observe is not None:
                work.spec.observe(entry, began)
        except ZoofleetError as error:
            return self._failure(work, error, "run")
        except Exception:  # noqa: BLE001 - one item must not end the others
            return self._failure(work, fault("postprocessing"), "run")
        return functools.partial(self._succeeded, work, answer, time.monotonic() - began)

    def _fail(self, work: Work[Any], error: ZoofleetError) -> None:
        self._unprepared.discard(work)
        self._loop.call_soon_threadsafe(self._failure(work, error, "decode"))

    def _failure(self, work: Work[Any], error: ZoofleetError, stage: str) -> Callable[[], None]:
        answer = work.encode(error, work.spec.precision)
        return functools.partial(self._failed, work, answer, (stage, type(error).__name__))

    def _succeeded(self, work: Work[Any], answer: Any, seconds: float) -> None:
        entry = work.entry
        self.batcher.measurements.encoded(entry.group[0], seconds)
        counts = self._answered(work, answer)
        counts.item_count += 1
        counts.item_seconds += time.monotonic() - work.start
        began, ended = entry.forward
        counts.decode_seconds += entry.decode_seconds
        counts.wait_seconds += began - entry.queued
        counts.forward_seconds += ended - began
        counts.encode_seconds += seconds

    def _failed(self, work: Work[Any], answer: Any, where: tuple[str, str]) -> None:
        self.error_count += 1
        self.batcher.measurements.errors[where] += 1
        counts = self._answered(work, answer)
        counts.error_count += 1
        counts.error_seconds += time.monotonic() - work.start

    def _answered(self, work: Work[Any], answer: Any) -> ModelCounts:
        self.inflight_count -= 1
        self.item_count += 1
        work.resolve(answer)
        counts = self.counts[work.spec.model]
        counts.last_time = time.time()
        return counts
