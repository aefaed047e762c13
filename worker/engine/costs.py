"""What an item of each model costs the device."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

__all__ = ["ItemCosts"]

_KEPT: Final = 0.9
"""Share of what is known that counts on after another batch."""


class ItemCosts:
    """Device seconds an item of each model takes, over its last ten batches or so.

    The first batch of a model, which is slow, counts only until the second one.
    """

    def __init__(self) -> None:
        self._sums: dict[str, tuple[float, float]] = {}
        self._warm: set[str] = set()

    def ran(self, model: str, count: int, seconds: float) -> None:
        """Learn from a batch of `count` items of a model that took so many seconds. Called under the batcher's lock."""
        known_seconds, known_count = self._sums[model] if model in self._warm else (0.0, 0.0)
        if model in self._sums:
            self._warm.add(model)
        self._sums[model] = known_seconds * _KEPT + seconds, known_count * _KEPT + count

    def forget(self, model: str) -> None:
        """Drop what is known of a model that no longer runs."""
        self._warm.discard(model)
        self._sums.pop(model, None)

    def of(self, model: str) -> float:
        """Return the device seconds of an item of a model; 0 before it has run."""
        seconds, count = self._sums.get(model, (0.0, 1.0))
        return seconds / count

    def seconds(self) -> Mapping[str, float]:
        """Return the device seconds of an item by model, for those that have run. May be called in any thread."""
        return {model: self.of(model) for model in list(self._sums)}
