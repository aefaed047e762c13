"""Tracks the memory that forward passes need in addition to the model's weights."""

from __future__ import annotations

import contextlib
import operator
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeAlias

import torch

from zoofleet._catalog import ModelName
from zoofleet.worker.runtime.runners.plan import Plan
from zoofleet.worker.runtime.runners.runner import Prepared, Runner

__all__ = ["Activations"]

_SHAPES: Final = 1024
"""Maximum input shapes whose measurements are kept; the oldest are dropped. Detector inputs come in any size."""

_MEASUREMENTS: Final = 2
"""Measurements per shape. The minimum is used, because a measurement includes other threads' allocations."""

_Shape: TypeAlias = tuple[ModelName, Plan, tuple[int, ...], int]


class Activations:
    """The memory of forward passes, by model, plan, key and batch size.

    On a CUDA device, it is the peak of torch's allocator during the pass minus the usage before it. Only a model's
    maximum matters, so a pass is not measured if one at least as large has been. On a CPU, it is the runner's estimate
    for one item, because batches and lanes shrink to fit the memory.

    Args:
        device: the device that models run on.
    """

    def __init__(self, device: torch.device) -> None:
        self.on_growth: Callable[[], object] = lambda: None
        """Called in the device's thread when a forward pass has used more memory than any earlier one of its model."""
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
    def measured(self, runner: Runner[Any], plan: Plan, item: Prepared, count: int) -> Iterator[None]:
        """Record the pass of `count` such items in the block, unless one as large is known. Use in a device thread."""
        if any(_covers(known, (count, *item.key)) for known in self._known.get((runner.name, plan), ())):
            yield
        elif self._device.type == "cuda":
            torch.cuda.reset_peak_memory_stats(self._device)
            before = torch.cuda.memory_allocated(self._device)
            yield  # a failed pass is not recorded
            size = max(torch.cuda.max_memory_allocated(self._device) - before, 0)
            self.note(runner.name, plan, item.key, count, size)
        else:
            self.note(runner.name, plan, item.key, count, runner.activation_bytes(item))
            yield


def _covers(known: tuple[int, ...], lengths: tuple[int, ...]) -> bool:
    """Return whether the batch `known` is at least as large in every entry: batch size, input sizes and options."""
    return len(known) == len(lengths) and all(map(operator.ge, known, lengths))
