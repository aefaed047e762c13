"""The data that an evaluation keeps about its worst results, for plots and reports."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Literal, TypeAlias

from zoofleet._client.items import Uri
from zoofleet._values.results import Float32, UInt8

__all__ = ["WORST_COUNT", "Box", "Flows", "LabelMaps", "Media", "Mistake", "Shard", "ShardImage", "WorstItems"]

WORST_COUNT: Final = 12


@dataclass(frozen=True, slots=True)
class Shard:
    """A tar or Parquet file of a dataset, and the options that select the images or clips in it."""

    path: Path
    image_column: str
    member_suffix: str
    has_clips: bool


@dataclass(frozen=True, slots=True)
class ShardImage:
    """An image or clip in a tar or Parquet shard, with its position there and its estimated size in bytes."""

    shard: Shard
    position: int
    size: int


Media: TypeAlias = Path | tuple[Path, Path] | ShardImage | Uri


@dataclass(frozen=True, slots=True)
class Box:
    """A detection or a missed object, with x0, y0, x1, y1 in pixels."""

    kind: Literal["correct", "false", "missed"]
    corners: tuple[float, float, float, float]
    text: str


@dataclass(frozen=True, slots=True, eq=False)
class LabelMaps:
    """The true and the predicted label map, uint8 (H, W), and the names of the labels."""

    truth: UInt8
    predicted: UInt8
    categories: tuple[str, ...]


@dataclass(frozen=True, slots=True, eq=False)
class Flows:
    """The true and the estimated flow, float32 (2, H, W). The true flow is NaN where it is unknown."""

    truth: Float32
    estimated: Float32


@dataclass(frozen=True, slots=True)
class Mistake:
    """An item whose result differs from its ground truth.

    Attributes:
        item: the item's ID.
        summary: what went wrong, such as `2 missed, 1 false`.
        media, evidence: the item's input, and the boxes, label maps or flows to plot. The JSON report has neither.
        truth, predicted, score: for classification, the true class, the top class and its score. Otherwise None.
    """

    item: str
    summary: str
    media: Media | None = field(default=None, compare=False, repr=False)
    evidence: tuple[Box, ...] | LabelMaps | Flows | None = field(default=None, compare=False, repr=False)
    truth: str | None = None
    predicted: str | None = None
    score: float | None = None


class WorstItems:
    """Ranks mistakes by severity, regardless of the order in which they are added.

    Only the `WORST_COUNT` most severe keep their `evidence`: the boxes, label maps or flows to plot.
    """

    def __init__(self) -> None:
        self._kept: list[tuple[float, Mistake]] = []
        self._all: list[tuple[float, Mistake]] = []

    def add(self, severity: float, mistake: Mistake) -> None:
        """Add a mistake. A higher `severity` ranks as worse."""
        self._all.append((severity, replace(mistake, evidence=None)))
        self._kept.append((severity, mistake))
        self._kept.sort(key=_rank)
        del self._kept[WORST_COUNT:]

    def result(self) -> tuple[Mistake, ...]:
        """Return the most severe mistakes with their evidence, the worst first."""
        return tuple(mistake for _, mistake in self._kept)

    def complete(self) -> tuple[Mistake, ...]:
        """Return all mistakes without their evidence, the worst first."""
        return tuple(mistake for _, mistake in sorted(self._all, key=_rank))


def _rank(row: tuple[float, Mistake]) -> tuple[float, str]:
    return -row[0], row[1].item
