"""Measures the memory that forward passes need in addition to the model's weights."""

from __future__ import annotations

import contextlib
import operator
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, TypeAlias

import torch

from zoofleet._catalog import ModelName
from zoofleet._serving.server.allocator import return_free_memory
from zoofleet.worker.runtime.runners.plan import Plan

__all__ = ["Activations"]

_SHAPES: Final = 1024
"""Maximum input shapes whose measurements are kept; the oldest are dropped. Detector inputs come in any size."""

_MEASUREMENTS: Final = 2
"""Measurements per shape. The minimum is used, because on a CPU a measurement includes other threads' allocations."""

_RESET_PEAK: Final = "5"
"""Writing this to /proc/self/clear_refs resets the process's peak resident memory; see proc_pid_clear_refs(5)."""

_Shape: TypeAlias = tuple[ModelName, Plan, tuple[int, ...], int]


class Activations:
    """The measured memory of forward passes, by model, plan, key and batch size.

    A measurement is the peak during the pass minus the usage before it: of torch's allocator on a CUDA device, and of
    the process's resident memory on a CPU. Only a model's maximum matters, so a pass is not measured if one at least as
    large has been.

    Args:
        device: the device that models run on.
    """

    def __init__(self, device: torch.device) -> None:
        self.on_growth: Callable[[], object] = lambda: None
        """Called in the device's thread when a forward pass has used more memory than any earlier one of its model."""
        self.at_once = 1
        """How many forward passes may run at once."""
        self._device = device
        self._taken: OrderedDict[_Shape, tuple[int, int]] = OrderedDict()  # bytes, and how often measured
        self._known: dict[tuple[ModelName, Plan], list[tuple[int, ...]]] = {}  # (count, *key), measured often enough
        self._lock = threading.Lock()

    def most(self, model: ModelName) -> int:
        """Return the maximum bytes that a forward pass of a model has used; 0 before the first pass."""
        with self._lock:
            return max((size for (name, *_), (size, _) in self._taken.items() if name == model), default=0)

    def forget(self, model: ModelName) -> None:
        """Drop a model's measurements."""
        with self._lock:
            self._taken = OrderedDict((shape, taken) for shape, taken in self._taken.items() if shape[0] != model)
            self._known = {key: known for key, known in self._known.items() if key[0] != model}

    def note(self, model: ModelName, plan: Plan, key: tuple[int, ...], count: int, size: int) -> None:
        """Remember that a forward pass of `count` items has taken `size` bytes."""
        before = self.most(model)
        with self._lock:
            least, repeats = self._taken.pop((model, plan, key, count), (size, 0))
            self._taken[model, plan, key, count] = (min(least, size), repeats + 1)
            if repeats + 1 >= _MEASUREMENTS:
                self._known.setdefault((model, plan), []).append((count, *key))
            while len(self._taken) > _SHAPES:
                forgotten, _ = self._taken.popitem(last=False)
                self._known.pop(forgotten[:2], None)
        if self.most(model) > before:
            self.on_growth()

    @contextlib.contextmanager
    def measured(self, model: ModelName, plan: Plan, key: tuple[int, ...], count: int) -> Iterator[None]:
        """Measure the forward pass in the block, unless one at least as large is known. Use in the device's thread."""
        if any(_covers(known, (count, *key)) for known in self._known.get((model, plan), ())):
            yield
            return
        before = self._start()
        yield  # a failed pass is not recorded
        self.note(model, plan, key, count, max(self._peak() - before, 0))

    def _start(self) -> int:
        """Reset the peak memory counter, and return the bytes in use."""
        if self._device.type == "cuda":
            torch.cuda.reset_peak_memory_stats(self._device)
            return torch.cuda.memory_allocated(self._device)
        return_free_memory()  # otherwise the pass could reuse freed memory without raising the peak
        with contextlib.suppress(OSError):  # the kernel may lack this file, or deny access
            Path("/proc/self/clear_refs").write_text(_RESET_PEAK)
        return _status("VmRSS")

    def _peak(self) -> int:
        if self._device.type == "cuda":
            return torch.cuda.max_memory_allocated(self._device)
        return _status("VmHWM")


def _covers(known: tuple[int, ...], lengths: tuple[int, ...]) -> bool:
    """Return whether the batch `known` is at least as large in every entry: batch size, input sizes and options."""
    return len(known) == len(lengths) and all(map(operator.ge, known, lengths))


def _status(field: str) -> int:
    """Return a field of /proc/self/status in bytes, or 0 if it is not available."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/status").read_text().splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1]) * 1024  # in kB, which are KiB (proc_pid_status(5))
    return 0
