"""Measures the device time per item of each model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

__all__ = ["ItemCosts"]

_DECAY: Final = 0.9
"""Decay factor of the moving average: the weight that earlier batches keep after each new one."""


class ItemCosts:
    """A moving average of each model's device seconds per item, over about its last ten batches.

    A model's first batch is slow, so it is discarded once the second has run.
    """

    def __init__(self) -> None:
        self._sums: dict[str, tuple[float, float]] = {}
        self._warm: set[str] = set()

    def ran(self, model: str, count: int, seconds: float) -> None:
        """Record that a batch of `count` items took `seconds`. Called under the batcher's lock."""
        known_seconds, known_count = self._sums[model] if model in self._warm else (0.0, 0.0)
        if model in self._sums:
            self._warm.add(model)
        self._sums[model] = known_seconds * _DECAY + seconds, known_count * _DECAY + count

    def forget(self, model: str) -> None:
        """Drop the measurements of an unloaded model."""
        self._warm.discard(model)
        self._sums.pop(model, None)

    def of(self, model: str) -> float:
        """Return a model's device seconds per item; 0 if it has not run yet."""
        seconds, count = self._sums.get(model, (0.0, 1.0))
        return seconds / count

    def seconds(self) -> Mapping[str, float]:
        """Return the device seconds per item of each model that has run. May be called in any thread."""
        return {model: self.of(model) for model in list(self._sums)}
