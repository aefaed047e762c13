"""Which items run next: interactive ones before bulk, and models in turn by the device time that they take."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeAlias, TypeVar

from zoofleet.errors import ZoofleetError
from zoofleet.worker.runtime.runners.plan import EXACT, Plan
from zoofleet.worker.runtime.runners.runner import Prepared, Raw, Runner

__all__ = ["BULK_SHARE", "Entry", "Group", "Taken", "Turns", "is_late"]

Group: TypeAlias = tuple[str, Plan, tuple[int, ...]]
"""What the items of a batch have in common: the model's name, the plan, and the key."""

BULK_SHARE: Final = 4
"""One in so many places, and one in so many seconds of the device, is for bulk while interactive items wait too."""

_IDLE_RIVALS: Final = 64
"""Rivals that do not wait, from which number on those are forgotten whose turn has long been made up for."""

_STEADY_BATCHES: Final = 8
"""Bulk batches of one shape that may run in a row while other shapes of the model wait."""

_MIXED_ITEMS: Final = 128
"""Bulk items of different shapes for which an idle device waits. It then runs them without waiting again."""

_LARGE_BATCH: Final = 16
_BATCHES_AFTER_CALL: Final = 32
"""The smallest maximum batch size that is reduced beside calls, and for how many batches after the last one."""

_Rival = TypeVar("_Rival", bound=Hashable)


class Entry:
    """A prepared item that waits for the device.

    Args:
        runner: the model to run.
        plan: how to run it.
        prepared: the model's input.
        done: called once, in the device's thread, with the output or the error in its place. Must return quickly.
        bulk: whether it yields to items that somebody waits for.
        deadline: the time after which it does not run, in milliseconds since the epoch; None for never.

    Attributes:
        options: the task's options, for `Runner.select`. With None, `done` gets all that the model gives.
        decode_seconds: how long its input took to be made; whoever made it sets this.
        queued: when it was queued, by the batcher's clock.
        forward: when its batch began and when the outputs were there, by the same clock; set once it has run.
        group: what the item has in common with those that may share its batch.
        cancelled: whether the item is to be dropped unless it has begun to run. May be set from any thread.
    """

    __slots__ = (
        "bulk",
        "cancelled",
        "deadline",
        "decode_seconds",
        "done",
        "forward",
        "group",
        "options",
        "plan",
        "prepared",
        "queued",
        "runner",
    )

    def __init__(
        self,
        runner: Runner[Any],
        plan: Plan,
        prepared: Prepared,
        done: Callable[[Raw | ZoofleetError], object],
        *,
        bulk: bool = False,
        deadline: int | None = None,
    ) -> None:
        self.runner = runner
        self.plan = plan
        self.prepared = prepared
        self.done = done
        self.bulk = bulk
        self.deadline = deadline
        self.group: Group = (str(runner.name), plan, prepared.key)
        self.options: Any = None
        self.cancelled = False
        self.decode_seconds = self.queued = 0.0
        self.forward = (0.0, 0.0)

    @property
    def is_unwanted(self) -> bool:
        """Whether it need not run any more."""
        return self.cancelled or is_late(self.deadline)

    def fall_back(self) -> None:
        """Run it by EXACT, since its plan has failed."""
        self.plan = EXACT
        self.group = (str(self.runner.name), EXACT, self.prepared.key)


def is_late(deadline: int | None) -> bool:
    """Return whether a deadline in milliseconds since the epoch has passed; one that is None never does."""
    return deadline is not None and deadline <= time.time() * 1000


class _FairTurns(Generic[_Rival]):
    """Turns among rivals, who get equal device time while they wait, however long each of their turns is.

    Start-time fair queueing (Goyal, Vin and Cheng 1996): the rival goes next whose tag, the time that it has used, is
    the least; between equal ones, whose last turn is the longest ago. One that has not waited for a while begins at the
    tag of the last turn, so that it does not catch up.

    Args:
        is_open: whether there may be ever new rivals, as with pictures of all sizes. A new one then goes behind all
            that wait, or those that stay would be kept out.
    """

    def __init__(self, *, is_open: bool = False) -> None:
        self._is_open = is_open
        self._tags: dict[_Rival, tuple[float, int]] = {}  # with the number of the last turn
        self._waiting: set[_Rival] = set()
        self._clock = 0.0
        self._turn = 0
        self._last: _Rival | None = None
        self._streak = 0

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def join(self, rival: _Rival) -> None:
        """Let a rival wait for turns, unless it does."""
        if rival in self._waiting:
            return
        if len(self._tags) - len(self._waiting) > _IDLE_RIVALS:
            self._tags = {r: tag for r, tag in self._tags.items() if r in self._waiting or tag[0] > self._clock}
        if rival in self._tags or not self._is_open:
            tag, turn = self._tags.get(rival, (0.0, 0))
        else:
            tag, turn = max((self._tags[each][0] for each in self._waiting), default=0.0), self._turn
        self._tags[rival] = max(tag, self._clock), turn
        self._waiting.add(rival)

    def leave(self, rival: _Rival) -> None:
        """Let a rival wait no more. What it has used stays known."""
        self._waiting.discard(rival)

    def first(self, wanted: Callable[[_Rival], bool]) -> _Rival | None:
        """Return which of the wanted rivals would go first, without giving it a turn. None where none of them waits."""
        return min(filter(wanted, self._waiting), key=self._tags.__getitem__, default=None)

    def next(self, streak: int = 1) -> _Rival:
        """Return the rival whose turn begins. What it uses is charged later, and others may have turns until then.

        A rival that still waits gets up to `streak` turns in a row.
        """
        if self._last in self._waiting and self._streak < streak:
            self._streak += 1
            return self._last
        rival = self._last = min(self._waiting, key=self._tags.__getitem__)
        self._streak = 1
        self._turn += 1
        self._tags[rival] = self._tags[rival][0], self._turn
        self._clock = max(self._clock, self._tags[rival][0])
        return rival

    def charge(self, rival: _Rival, used: float) -> None:
        """Note what a rival has used in its turn."""
        tag, turn = self._tags.get(rival, (self._clock, self._turn))
        self._tags[rival] = tag + used, turn
        if not self._waiting:
            self._clock = max(self._clock, self._tags[rival][0])


@dataclass(slots=True)
class Taken:
    """Items whose turn it is.

    Attributes:
        group: what they have in common.
        batch: the items to run, interactive ones first.
        dropped: items that stood among them and need not run: cancelled ones, and those whose deadline has passed.
        is_retry: whether the same batch has just run out of memory.
    """

    group: Group
    batch: list[Entry]
    dropped: list[Entry]
    is_retry: bool = False


class Turns:
    """Items that wait for the device, and who of them goes next.

    While interactive and bulk items wait, interactive ones get three of four seconds of the device, and three of four
    places in batches that both can share; whoever is alone gets all. Within each of the two, models share the device by
    time, and so do the plans and keys of a model.

    Args:
        most: says how many items of a group may run at once; each item's own `max_batch` holds too.
        few_sizes: whether a batch that is not full has a power of two of items.
        is_steady: whether bulk items stay with one shape for several batches.
        call_divisor: divides the maximum size of large bulk batches while calls arrive, which wait for those batches.
    """

    def __init__(
        self, most: Callable[[Group], int], *, few_sizes: bool = False, is_steady: bool = False, call_divisor: int = 1
    ) -> None:
        self._call_divisor = call_divisor
        self._reduced_batches = 0
        self._is_steady = is_steady
        self._most = most
        self._few_sizes = few_sizes
        self._traffic: _FairTurns[bool] = _FairTurns()
        self._models: tuple[_FairTurns[str], _FairTurns[str]] = (_FairTurns(), _FairTurns())
        self._groups: dict[tuple[bool, str], _FairTurns[Group]] = {}
        self._queues: dict[tuple[bool, Group], deque[Entry]] = {}
        self._count = 0
        self._is_refilling = True
        """Whether nothing has been taken since no items waited."""

    def __bool__(self) -> bool:
        return bool(self._traffic)

    @property
    def is_partial_bulk(self) -> bool:
        """Whether all that waits is bulk, and too little to fill a batch of one shape, or several of mixed shapes."""
        if len(self._queues) != 1:
            return self._is_refilling and 0 < self._count < _MIXED_ITEMS and not self._models[False]
        (((bulk, _), queue),) = self._queues.items()
        return bulk and len(queue) < self._full(queue[0])

    def _full(self, entry: Entry) -> int:
        """Return the items of a full batch of an item's group."""
        limit = entry.prepared.max_batch
        if self._reduced_batches and limit >= _LARGE_BATCH and (True, entry.group) in self._queues:
            limit //= self._call_divisor
        return min(limit, self._most(entry.group))

    def add(self, entry: Entry) -> None:
        """Let an item wait."""
        bulk, group = entry.bulk, entry.group
        queue = self._queues.get((bulk, group))
        if queue is None:
            queue = self._queues[bulk, group] = deque()
            self._groups.setdefault((bulk, group[0]), _FairTurns(is_open=True)).join(group)
            self._models[bulk].join(group[0])
            self._traffic.join(bulk)
        queue.append(entry)
        self._count += 1
        if not bulk:
            self._reduced_batches = _BATCHES_AFTER_CALL

    def take(self, takers: int = 1, running: int = 0, coming: int = 0) -> Taken:
        """Take the items whose turn it is. There must be some that wait.

        Args:
            takers: how many batches run side by side. Each takes no more than its part of what is left to do, so that
                they end together (guided self-scheduling: Polychronopoulos and Kuck 1987).
            running: the items of the other batches, which count as half done.
            coming: the items that are being prepared. Without them, batches would never fill while decoding is the
                bottleneck, and so never grow.
        """
        bulk = self._traffic.next()
        group = self._groups[bulk, self._models[bulk].next()].next(_STEADY_BATCHES if bulk and self._is_steady else 1)
        full = self._full(self._queues[bulk, group][0])
        self._reduced_batches = max(self._reduced_batches - 1, 0)
        interactive, waiting = (len(self._queues.get((each, group), ())) for each in (False, True))
        most = min(full, interactive + waiting, max((self._count + coming + running // 2) // takers, 1))
        if self._few_sizes and most < full:
            most = 1 << (most.bit_length() - 1)
        kept = min(max(most // BULK_SHARE, int(bulk)), waiting)  # a turn of bulk's has an item of bulk's
        taken = Taken(group, [], [])
        self._fill(taken, False, most - kept)
        self._fill(taken, True, most)
        return taken

    def first_interactive(self, wanted: Callable[[str], bool]) -> str | None:
        """Return the first of the wanted models of which interactive items wait. None where there is none."""
        return self._models[False].first(wanted)

    def take_interactive(self, model: str) -> Taken:
        """Take one interactive item of a model out of turn. There must be one that waits."""
        taken = Taken(self._groups[False, model].next(), [], [])
        self._fill(taken, False, 1)
        return taken

    def charge(self, taken: Taken, seconds: float) -> None:
        """Note how long the device took for a batch."""
        model = taken.group[0]
        bulk_count = sum(entry.bulk for entry in taken.batch)
        for bulk, count in ((False, len(taken.batch) - bulk_count), (True, bulk_count)):
            if count:
                used = seconds * count / len(taken.batch)
                self._traffic.charge(bulk, used if bulk else used / (BULK_SHARE - 1))
                self._models[bulk].charge(model, used)
                self._groups[bulk, model].charge(taken.group, used)

    def clear(self) -> list[Entry]:
        """Forget all that waits, and return it."""
        left = [entry for queue in self._queues.values() for entry in queue]
        options = {"few_sizes": self._few_sizes, "is_steady": self._is_steady, "call_divisor": self._call_divisor}
        self.__init__(self._most, **options)  # type: ignore[misc]
        return left

    def _fill(self, taken: Taken, bulk: bool, most: int) -> None:
        """Take items of one kind of traffic until the batch has `most`."""
        group = taken.group
        queue = self._queues.get((bulk, group))
        if queue is None:
            return
        while queue and len(taken.batch) < most:
            entry = queue.popleft()
            self._count -= 1
            (taken.dropped if entry.is_unwanted else taken.batch).append(entry)
        if not queue:
            del self._queues[bulk, group]
            groups = self._groups[bulk, group[0]]
            groups.leave(group)
            if not groups:
                self._models[bulk].leave(group[0])
            if not self._models[bulk]:
                self._traffic.leave(bulk)
        self._is_refilling = not self._count
