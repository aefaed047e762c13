"""What the stand-in has observed, and the faults that a test can inject."""

from __future__ import annotations

import os
import sys
import threading
from collections import Counter

DEVICES = 2
CAPACITY_VARIABLE = "CUDA_STAND_IN_BYTES"
"""The memory of each device, for processes that a test starts."""


class Gpu:
    """Counters are keyed by (what, "file:line"), except `operators`. Lists have one entry per device."""

    def __init__(self):
        self.syncs = Counter()  # the host waited for the device
        self.hazards = Counter()  # undefined or slow on a GPU, without an error
        self.operators = Counter()  # launches, by name; views are none
        self.contexts = {}  # where each device was first used
        self.allocated = [0] * DEVICES
        self.peak = [0] * DEVICES
        self.reserved = [0] * DEVICES  # the peak since `empty_cache`
        self.fractions = [1.0] * DEVICES
        self.pinned_active = Counter()  # blocks in use, by size
        self.pinned_owned = Counter()  # including the cached ones
        self.captures = []

        self.capacity = int(float(os.environ.get(CAPACITY_VARIABLE, "16e9")))
        self.capability = (8, 9)
        self.driver_version = 13000  # as cuDriverGetVersion reports it
        self.poisoned = False  # every call fails, as after an illegal access
        self.before_operator = lambda name: None
        self.during_capture = lambda: None

    @property
    def pinned_bytes(self):
        return sum(size * count for size, count in list(self.pinned_owned.items()))

    def reset(self):
        """Start counting again."""
        for counter in (self.syncs, self.hazards, self.operators):
            counter.clear()
        self.peak[:] = self.allocated


class _Local(threading.local):
    def __init__(self):
        self.device = 0
        self.streams = {}
        self.capture = None
        self.making = None  # the device that a factory function was asked for


gpu, local = Gpu(), _Local()


def site():
    """Return the innermost line of Zoofleet on the stack."""
    frame = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module.startswith("zoofleet."):
            return f"{module.removeprefix('zoofleet.').replace('.', '/')}.py:{frame.f_lineno}"
        frame = frame.f_back
    return "?"
