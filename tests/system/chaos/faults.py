"""Faults at random moments, the same ones for the same seed."""

from __future__ import annotations

import asyncio
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from tests.system.chaos import checks
from tests.system.chaos.cluster import Child, Cluster
from tests.system.chaos.freezing_scheduler import STEPS
from tests.system.chaos.proxy import FaultProxy

WEIGHTS: Final = {
    "kill worker": 4,
    "stop worker": 3,
    "restart worker": 2,
    "cut worker": 4,
    "refuse worker": 2,
    "stall worker": 2,
    "delay worker": 1,
    "kill scheduler": 2,
    "stop scheduler": 3,
    "restart scheduler": 1,
    "cut scheduler": 2,
    "stall scheduler": 1,
    "cut redis": 3,
    "stall redis": 2,
    "delay redis": 1,
    "restart redis": 2.5,
    "fill redis": 1.5,
    "demote redis": 1.5,
    "jump redis": 1.5,
    "flush redis": 0.5,
    "wipe redis": 0.5,
    "freeze scheduler": 8,
    "unmount blobs": 2,
    "fill blobs": 2,
}
"""How often each fault happens, relative to the others."""

_LONGEST: Final = 8.0
_DELAY: Final = 0.05
_ZOMBIE: Final = 7.0
"""Seconds after which whatever a frozen scheduler held has gone to the other one."""
_RECOVERY: Final = 10.0
"""Most seconds for which the next fault waits until the cluster gets on after the last one."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault.

    Attributes:
        pause: seconds until the next one.
        kind: one of WEIGHTS.
        target: which worker, scheduler or connection.
        seconds: how long it lasts, where it lasts.
        step: at which of STEPS a scheduler is frozen.
    """

    pause: float
    kind: str
    target: int
    seconds: float
    step: int


def schedule(rng: random.Random, mean_pause: float) -> Iterator[Fault]:
    """Faults without end."""
    while True:
        kind = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
        # From a blink to longer than heartbeats and leases, mostly short.
        seconds = _LONGEST * (0.1 / _LONGEST) ** rng.random()
        yield Fault(rng.expovariate(1 / mean_pause), kind, rng.randrange(6), seconds, rng.randrange(len(STEPS)))


class Chaos:
    """Brings faults upon a cluster.

    Args:
        cluster: the cluster.
        rng: chooses the faults.
        mean_pause: seconds between two faults, where the cluster gets on as fast.
        progress: returns a number that grows as it does.
    """

    def __init__(self, cluster: Cluster, rng: random.Random, mean_pause: float, progress: Callable[[], int]) -> None:
        self.counts: Counter[str] = Counter()
        self.frozen: Counter[str] = Counter()
        """How often schedulers were stopped at which steps."""
        self._progress = progress
        self._cluster = cluster
        self._faults = schedule(rng, mean_pause)
        self._calm = asyncio.Event()
        self._running: set[asyncio.Task[None]] = set()

    async def run(self, seconds: float) -> None:
        """Bring faults for so long, then end all that last."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                for fault in filter(self._is_possible, self._faults):
                    before = self._progress()
                    self._running.add(asyncio.create_task(self._bring(fault)))
                    await asyncio.sleep(fault.pause)
                    await self._recover(before)
        self._calm.set()
        for ended in await asyncio.gather(*self._running, return_exceptions=True):
            if isinstance(ended, BaseException):
                self._cluster.violations.append(f"HARNESS: a fault failed: {ended!r}")

    async def _recover(self, before: int) -> None:
        """Wait until the cluster has got on, but not for ever: some faults keep it from that as long as they last."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_RECOVERY):
                while self._progress() == before:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)

    def _is_possible(self, fault: Fault) -> bool:
        """Whether what it is about is there and has no other fault."""
        what, whom = fault.kind.split()
        # A scheduler that starts while the disk is away and Redis has forgotten its name makes a new store below it.
        is_forgotten = checks.may_be_gone(time.monotonic() - _RECOVERY, self._cluster.emptyings)
        if (what == "unmount" and is_forgotten) or (what in ("flush", "wipe") and self._cluster.blobs_busy.locked()):
            return False
        if whom == "blobs":
            return not self._cluster.blobs_busy.locked()
        if whom == "redis":
            return what in ("cut", "stall", "delay") or not self._cluster.redis_busy.locked()
        child = self._children(whom)[fault.target % len(self._children(whom))]
        return not child.busy.locked() and child.ended is None

    def _children(self, whom: str) -> list[Child]:
        return self._cluster.workers if whom == "worker" else self._cluster.schedulers

    def _note(self, fault: Fault) -> None:
        self.counts[fault.kind] += 1
        self._cluster.note(f"{fault.kind} {fault.target}, {fault.seconds:.1f} s where it lasts")

    async def _bring(self, fault: Fault) -> None:
        what, whom = fault.kind.split()
        if whom == "redis":
            await self._bring_redis(what, fault)
            return
        if whom == "blobs":
            async with self._cluster.blobs_busy, self._cluster.refusing_blobs(full=what == "fill"):
                self._note(fault)
                await self._last(fault.seconds)
            return
        proxies = self._cluster.worker_proxies if whom == "worker" else self._cluster.fronts
        number = fault.target % len(proxies)
        child = self._children(whom)[number]
        async with child.busy:
            if what == "freeze":
                await self._freeze(child, fault)
                return
            self._note(fault)
            if whom == "scheduler":
                self._cluster.disturb(number, fault.seconds)
            elif what in ("stop", "refuse", "stall"):
                self._cluster.silence(fault.seconds)
            if what in ("kill", "stop", "restart"):
                await self._bring_process(what, child, fault.seconds)
            else:
                await self._bring_connection(what, proxies[number], fault.seconds)

    async def _freeze(self, child: Child, fault: Fault) -> None:
        """Stop a scheduler in the middle of a step, and let it go on once others have taken over."""
        step = STEPS[fault.step]
        if not await self._cluster.reach(child, step, self._calm):
            return  # nobody had such a thing to do
        seconds = _ZOMBIE + fault.seconds / 4
        self.frozen[step] += 1
        self._note(fault)
        self._cluster.disturb(child.number, seconds)
        await self._last(seconds)
        child.send(signal.SIGCONT)

    async def _bring_process(self, what: str, child: Child, seconds: float) -> None:
        if what == "restart":
            await self._cluster.terminate(child)
        elif what == "kill":
            child.send(signal.SIGKILL)
            if child.kind == "worker":
                self._cluster.blame(child.number)
            await child.wait(5)
        else:
            child.send(signal.SIGSTOP)
            await self._last(seconds)
            child.send(signal.SIGCONT)

    async def _bring_redis(self, what: str, fault: Fault) -> None:
        if what in ("cut", "stall", "delay"):
            self._note(fault)
            number = fault.target % 2
            self._cluster.disturb(number, fault.seconds)
            await self._bring_connection(what, self._cluster.redis_proxies[number], fault.seconds)
        else:
            async with self._cluster.redis_busy:
                self._note(fault)
                if what in ("fill", "demote", "jump"):
                    jump = fault.seconds * (2 if fault.target % 2 else -2)
                    refusing = self._cluster.refusing_redis(full=what == "fill")
                    async with self._cluster.jumping_clock(jump) if what == "jump" else refusing:
                        await self._last(fault.seconds)
                    return
                await self._empty_or_restart(what)
                if what != "restart" and fault.target % 2:
                    # Numbers that Redis gave out start over: twice in a row, old and new ones are the same.
                    await self._last(fault.seconds)
                    await self._empty_or_restart(what)

    async def _empty_or_restart(self, what: str) -> None:
        if what == "flush":
            await self._cluster.flush_redis()
        else:
            await self._cluster.restart_redis(empty=what == "wipe")

    async def _bring_connection(self, what: str, proxy: FaultProxy, seconds: float) -> None:
        if what in ("cut", "refuse"):
            proxy.refusing = what == "refuse"
            proxy.cut()
        elif what == "stall":
            proxy.flowing.clear()
        else:
            proxy.delay = _DELAY
        if what != "cut":
            await self._last(seconds)
        proxy.heal()

    async def _last(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._calm.wait()
