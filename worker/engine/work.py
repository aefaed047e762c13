"""An item in the pipeline, and what is to be done with it."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar

from zoofleet._catalog import ModelName
from zoofleet._values.outcomes.batch import Outcomes
from zoofleet._values.results import Outcome
from zoofleet._values.tasks import Precision
from zoofleet.errors import ZoofleetError
from zoofleet.worker.engine.fair_queue import Entry
from zoofleet.worker.runtime.cache.model_cache import ModelUse

_Answer = TypeVar("_Answer")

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
        encode_batch: replaces `Work.encode` for the works of a batch whose outcomes are arrays.
    """

    model: ModelName
    options: Any
    precision: Precision
    bulk: bool = False
    deadline: int | None = None
    observe: Callable[[Entry, float], object] | None = None
    encode_batch: Callable[[Sequence[Any], Outcomes], Sequence[Any]] | None = None


class Work(ABC):
    """An item in the pipeline. Subclasses say what its answer is, and who gets it.

    Attributes:
        spec: what to do with the item.
        start: when it entered the pipeline, by the monotonic clock.
        use: the use of the model, from then until it is answered.
        entry: the item in the device's queue, from when it is prepared until it is answered.
        cancelled: whether nobody wants the answer any more.
    """

    __slots__ = ("cancelled", "entry", "spec", "start", "use")

    start: float
    use: ModelUse
    entry: Entry

    def __init__(self, spec: Spec) -> None:
        self.spec = spec
        self.cancelled = False

    @abstractmethod
    def encode(self, outcome: Outcome | ZoofleetError, precision: Precision) -> Any:
        """Return the answer. Called in any thread."""

    @abstractmethod
    def end(self, answer: Any) -> None:
        """Take the answer. Called once in the event loop, unless the work is cancelled."""

    @property
    def precision(self) -> Precision:
        """What it has run at. Reduced pixels make a FAST request's result FAST, whichever plan has run."""
        return self.spec.precision if self.entry.prepared.reduced_size else self.entry.plan.precision

    def cancel(self) -> None:
        """Drop the item unless it is running already."""
        self.cancelled = True
        if hasattr(self, "entry"):
            self.entry.cancelled = True

    def enter(self, entry: Entry) -> None:
        """Have `cancel` reach the item in the device's queue too."""
        self.entry = entry
        if self.cancelled:
            entry.cancelled = True

    def resolve(self, answer: Any) -> None:
        """Release what the item holds, and deliver the answer. Called in the event loop."""
        self.use.release()
        if hasattr(self, "entry"):
            del self.entry  # it leads back here, so the input would stay in memory for a while
        if not self.cancelled:
            self.end(answer)


class AwaitedWork(Work):
    """A work whose answer is the result of the future `answered`."""

    __slots__ = ("_encode", "answered")

    def __init__(self, spec: Spec, encode: Encode[Any]) -> None:
        super().__init__(spec)
        self._encode = encode
        self.answered: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def encode(self, outcome: Outcome | ZoofleetError, precision: Precision) -> Any:
        """Return what the caller's function makes of the outcome."""
        return self._encode(outcome, precision)

    def end(self, answer: Any) -> None:
        """Set the future's result."""
        if not self.answered.done():
            self.answered.set_result(answer)
