"""The interface of an engine: build a region once, load it in each worker, and run it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, TypeAlias

from torch import Tensor, nn

from zoofleet._catalog import ModelName
from zoofleet.worker.plans.regions import Region

__all__ = ["Engine", "Run", "Source"]

Run: TypeAlias = Callable[..., Any]
"""Takes and returns what the region does. Several threads may call it at once."""


@dataclass(frozen=True, slots=True)
class Source:
    """What an engine builds a package from.

    Attributes:
        model: the model that the region belongs to.
        region: the region, with example arguments.
        module: its submodule, with batch norms folded.
        calibration: returns batches of preprocessed images, each float32 (N, 3, H, W).
    """

    model: ModelName
    region: Region
    module: nn.Module
    calibration: Callable[[], Sequence[Tensor]]


class Engine(ABC):
    """A way to run a region. `build` runs in the search process, `load` there and in workers."""

    has_package: ClassVar[bool] = False
    """Whether `build` writes a folder. Such an engine accepts only the shapes that the region was exported for."""

    package_format: ClassVar[str] = ""
    """Engines of the same format share a region's package. Empty for a format of its own."""

    def applies(self, module: nn.Module) -> bool:
        """Return whether the engine could make this region faster."""
        return True

    def build(self, source: Source, package: Path) -> None:
        """Write the folder that `load` needs. May raise anything if the region is unsupported."""
        raise NotImplementedError

    @abstractmethod
    def load(self, module: Callable[[], nn.Module], package: Path, threads: int) -> Run:
        """Return what runs the region.

        Args:
            module: makes a new copy of the region's submodule as in `Source`, which the engine may change.
            package: the folder that `build` wrote.
            threads: CPU threads of a forward pass.
        """
