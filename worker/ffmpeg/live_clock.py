"""Dates the packets of a live source by the worker's clock, whatever the network and the source's clock do.

A packet's lag is the time at which it is read minus its timestamp. The smallest lag is that of a packet without delay.
A packet with more lag was either delayed, or its camera's clock has lost time. Only the next packets tell which: after
a delay they catch up, and otherwise they keep the new lag. So late packets are held until one of the two has happened.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any, Final

from av.packet import Packet

__all__ = ["LiveClock", "Timing"]

_WAIT_SECONDS: Final = 0.005
"""A read that takes this long has waited for the source, so the decoder is not behind."""

_STALL_SECONDS: Final = 0.1
"""After a wait of this length, late packets are the source's fault."""

_LATE_SECONDS: Final = 0.3
"""The extra lag above which a packet is late. A new lag must also last this long."""

_JITTER_SECONDS: Final = 0.15
_JUMP_SECONDS: Final = 0.5
"""Differences from the expected time that are noise, and those that are a step of the source's clock."""

_MAX_UNCHECKED_STEP: Final = 10.0
"""The largest step between timestamps that is trusted before the lag is known."""

_SLEW: Final = 0.25
"""The share by which presentation times may run slower than timestamps, to follow the worker's clock."""

_MAX_HOLD_SECONDS: Final = 2.0
_MAX_HOLD_BYTES: Final = 64 * 1024 * 1024

_BACKLOG_SECONDS: Final = 1.0
"""Without timestamps, packets that may have been queued for this long cannot be dated."""


@dataclass(frozen=True, slots=True)
class Timing:
    """The times of a packet's frame, in seconds on the clock `time.monotonic`.

    Attributes:
        ticks: its timestamp as the container has it.
        is_key: whether it can be decoded without others.
        order: its position in display order.
        pts: its presentation time, which follows `arrived` without the jitter.
        arrived: when it arrived, or would have without delay.
        received: when it really arrived, as far as that is known. The latency target counts from here.
        is_certain: whether these times can be trusted.
    """

    ticks: int | None
    is_key: bool
    order: float
    pts: float
    arrived: float
    received: float
    is_certain: bool = True


@dataclass(slots=True)
class _Hold:
    """Packets that are not dated yet, each with its continuous timestamp in seconds."""

    began: float
    steady_since: float
    packets: list[tuple[Packet[Any], float | None]] = field(default_factory=list)
    size: int = 0
    least_lag: float = math.inf
    steady_lag: float = math.inf


class LiveClock:
    """Dates the packets of one connection.

    Args:
        time_base: seconds per timestamp tick; None if the container has no timestamps.
        opened: when the connection began.
        is_camera: whether the source sends in real time. A client may send faster, or wait for results, so its packets
            are never held and its timestamps set the pace.
    """

    def __init__(self, time_base: float | None, opened: float, *, is_camera: bool) -> None:
        self._time_base = time_base
        self._is_camera = is_camera
        self._opened = opened
        self._waited_until = self._caught_up = time.monotonic()
        self._newest: float | None = None
        """The highest continuous timestamp. B-frames have lower ones."""
        self._unwrap = 0.0
        """What makes timestamps continuous."""
        self._steps: deque[float] = deque(maxlen=5)
        self._lag: float | None = None
        """The lag of a packet without delay."""
        self._shift: float | None = None
        """What a presentation time is ahead of its continuous timestamp."""
        self._is_backlog = False

    def batches(self, packets: Iterator[Packet[Any]]) -> Iterator[list[tuple[Packet[Any], Timing]]]:
        """Yield all packets in order with their times: one at a time, or a whole backlog."""
        hold: _Hold | None = None
        asked, idle = time.monotonic(), 0.0
        for packet in packets:
            now = time.monotonic()
            waited = now - asked if now - asked >= _WAIT_SECONDS else 0.0
            idle += waited  # a wait may end with a B-frame, which says nothing about the lag
            if waited >= _STALL_SECONDS:
                self._caught_up = now
            if self._time_base is None:
                is_certain = not (self._is_camera and self._is_queued(now, waited))
                yield [(packet, Timing(packet.pts, packet.is_keyframe, now, now, now, now, is_certain))]
            else:
                hold = hold or _Hold(now, now)
                stamp, step = (None, 0.0) if packet.pts is None else self._stamp(packet, self._time_base, now)
                hold.packets.append((packet, stamp))
                hold.size += packet.size
                before = self._lag
                if stamp is not None and step:
                    is_known, idle = self._observe(hold, now - stamp, step, now, idle), 0.0
                elif hold.least_lag < math.inf:
                    is_known = not packet.size or hold.size > _MAX_HOLD_BYTES
                else:  # RTSP's first packet has no timestamp, and is dated with the next ones
                    is_known = not (self._is_camera and before is None and packet.size and len(hold.packets) == 1)
                if is_known:
                    yield self._release(hold, before, step, now)
                    hold = None
            asked = time.monotonic()

    @property
    def _usual_step(self) -> float:
        return median_low(self._steps) if self._steps else 0.04

    def _is_queued(self, now: float, waited: float) -> bool:
        """Return whether a packet without a timestamp has been queued for an unknown time."""
        limit = max(_BACKLOG_SECONDS, 4 * self._usual_step)
        if waited:
            self._is_backlog = waited > limit and not self._is_backlog  # a slow camera must not lose every frame
            self._steps.append(waited)
            self._waited_until = now
        elif now - self._waited_until > limit:
            self._is_backlog = True
        return self._is_backlog

    def _stamp(self, packet: Packet[Any], time_base: float, now: float) -> tuple[float, float]:
        """Return a packet's continuous timestamp, and how far it advances the highest one."""
        stamp, usual = (packet.pts or 0) * time_base + self._unwrap, self._usual_step
        if self._newest is None:
            self._newest = stamp
            return stamp, usual
        step = stamp - self._newest
        if step < 0:
            is_jump = packet.is_keyframe or -step > max(1.0, 4 * usual)
        elif self._lag is None or not self._steps:
            is_jump = step > _MAX_UNCHECKED_STEP + now - self._opened
        else:  # after a real gap, the time has passed here too
            is_jump = step > usual + _JUMP_SECONDS and now - stamp < self._lag - _JUMP_SECONDS
        if is_jump:
            self._unwrap += usual - step
            stamp, step = self._newest + usual, usual
        if step <= 0:
            return stamp, 0.0
        self._newest = stamp
        self._steps.append(step)
        return stamp, step

    def _observe(self, hold: _Hold, lag: float, step: float, now: float, waited: float) -> bool:
        """Take the lag of the newest packet, and return whether the held packets can be dated."""
        hold.least_lag = min(hold.least_lag, lag)
        if not self._is_camera:
            self._lag = (
                lag if self._lag is None or waited >= _STALL_SECONDS else min(self._lag + min(waited, step), lag)
            )
            return True
        if self._lag is not None:
            # Forgetting lag while idle follows a slow clock.
            expected = self._lag + (min(waited, step, _LATE_SECONDS) if len(hold.packets) == 1 else 0.0)
            if lag <= expected + _LATE_SECONDS:
                self._lag = min(expected, lag)
                return True
        if abs(lag - hold.steady_lag) > _JITTER_SECONDS:
            hold.steady_lag, hold.steady_since = lag, now
        is_over = now - hold.steady_since >= _LATE_SECONDS or now - waited - hold.began >= _MAX_HOLD_SECONDS
        if (waited and is_over) or hold.size > _MAX_HOLD_BYTES:
            self._lag, self._caught_up = hold.least_lag, now
            return True
        return False

    def _release(self, hold: _Hold, before: float | None, step: float, now: float) -> list[tuple[Packet[Any], Timing]]:
        """Date held packets. `before` is the lag that applied before them."""
        stamps = [stamp for _, stamp in hold.packets if stamp is not None]
        if not stamps:
            return [
                (each, Timing(None, each.is_keyframe, self._newest or 0.0, now, now, now)) for each, _ in hold.packets
            ]
        lag = self._lag = hold.least_lag if self._lag is None else self._lag
        shift = lag if self._shift is None else self._shift
        if self._is_camera and lag - shift > _JUMP_SECONDS:
            shift = lag
        elif self._is_camera and abs(lag - shift) > _JITTER_SECONDS:
            shift += min(max(lag - shift, -_SLEW * step), step)
        self._shift = shift
        dated: list[tuple[Packet[Any], Timing]] = []
        for packet, known in hold.packets:
            stamp = min(stamps) - self._usual_step if known is None else known
            arrived = min(stamp + lag, now)
            if before is None:  # a relay may begin with past video, which an earlier connection has analyzed
                is_certain = arrived > self._opened - _JUMP_SECONDS
            else:  # FFmpeg holds a packet until the next one begins, so the first may precede the lost time
                is_certain = bool(dated) or lag - before <= _JUMP_SECONDS or not self._is_camera
            received = max(arrived, self._caught_up)
            timing = Timing(packet.pts, packet.is_keyframe, stamp, stamp + shift, arrived, received, is_certain)
            dated.append((packet, timing))
        return dated
