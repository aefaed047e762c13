"""What the process that builds plans is asked for, and what it answers."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from statistics import geometric_mean
from typing import Any, Final, Self

from zoofleet.worker.plans.assembly import Part
from zoofleet.worker.plans.candidates import FLOAT32

__all__ = ["START", "Request", "Trial", "best_of", "float32_name"]

START: Final = "the start"
"""Stands for a rung's name until the first rung begins."""

_AS_FAST: Final = 1.05
"""Plans whose times are within this factor count as equally fast."""

_FLOAT32_DEVIATION: Final = 1e-8
"""Deviations below this are those of sums in another order, and count as equal."""


@dataclass(frozen=True, slots=True)
class Request:
    """What to build.

    Attributes:
        model: the model's name.
        shape_class: as `Runner.shape_class` gave it.
        device: the device, such as `cpu`.
        threads: CPU threads of a forward pass.
        folder: where packages are put.
        rungs: names of the candidates to try.
        weights_cache: the worker's setting of that name, for a model with custom weights.
        batch_size: on a GPU, the worker's maximum batch size for the model.
        pauses: on a GPU, the file descriptor on which to ask the worker to pause.
        engines: the float32 engines that other weights of the architecture were fastest in, by region.
        is_urgent: whether waiting items pay for the search, so that it keeps the worker's CPU priority.
        gpu_bytes: on a GPU, the memory that torch may allocate.
    """

    model: str
    shape_class: tuple[int, ...]
    device: str
    threads: int
    folder: str
    rungs: tuple[str, ...] = ()
    weights_cache: str | None = None
    batch_size: int | None = None
    pauses: int | None = None
    engines: Mapping[str, str] = dataclasses.field(default_factory=dict)
    is_urgent: bool = False
    gpu_bytes: int | None = None

    def to_json(self) -> str:
        """Return it as JSON."""
        return json.dumps(dataclasses.asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Make one of what `to_json` gave."""
        fields = json.loads(text)
        return cls(**{**fields, "shape_class": tuple(fields["shape_class"]), "rungs": tuple(fields["rungs"])})


@dataclass(frozen=True, slots=True)
class Trial:
    """What came of a rung.

    Attributes:
        name: the rung's name.
        is_valid: whether it was built and follows EXACT.
        parts: what stands in the place of each region.
        milliseconds: time of an item in the larger of the batches that were timed.
        exact_milliseconds: time of an item by EXACT, measured in turns with it.
        shares: its time as a share of EXACT's, for each size of batch that was timed.
        deviation: 1 minus the cosine of its raw outputs and EXACT's.
        graph_bytes: the memory that its CUDA graphs keep once all are captured.
        seconds: how long it took to build.
        message: how far it strays, or why there is none.
        is_exact: whether it equals eager torch within float32 rounding.
        failures: the engines that could not be used for a region, each with the reason.
        is_out_of_memory: whether it failed for lack of memory, so that another try may succeed.
        is_on_gpu: whether it was timed on a GPU.
    """

    name: str
    is_valid: bool = False
    parts: tuple[Part, ...] = ()
    milliseconds: float = 0.0
    exact_milliseconds: float = 0.0
    shares: tuple[float, ...] = ()
    deviation: float = 0.0
    graph_bytes: int = 0
    seconds: float = 0.0
    message: str = ""
    is_exact: bool = False
    failures: tuple[str, ...] = ()
    is_out_of_memory: bool = False
    is_on_gpu: bool = False

    @property
    def plan_name(self) -> str:
        """The name that operators see. That of the float32 candidate lists its engines, as `onnx+winograd float32`."""
        return float32_name(self.engines.values()) if self.name == FLOAT32.name else self.name

    @property
    def engines(self) -> dict[str, str]:
        """The engine of each region, by path."""
        return {part.path: part.engine for part in self.parts}

    @property
    def packages(self) -> list[str]:
        """Names of the files that it needs."""
        return [part.package for part in self.parts if part.package is not None]

    @property
    def is_faster(self) -> bool:
        """Whether it may serve and is faster than EXACT at every size of batch.

        On a GPU, a single item only measures kernel launches, so a gain on full batches may outweigh a loss there.
        """
        if self.is_valid and self.is_on_gpu:
            return self.shares[-1] < 1 and geometric_mean(self.shares) < 1
        return self.is_valid and max(self.shares) < 1

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Self:
        """Make one of what `dataclasses.asdict` gave, after a way through JSON."""
        parts = tuple(Part.from_json(part) for part in fields["parts"])
        failures = tuple(fields.get("failures", ()))
        return cls(**{**fields, "parts": parts, "shares": tuple(fields["shares"]), "failures": failures})


def float32_name(engines: Iterable[str]) -> str:
    """Return the name of a float32 plan whose regions run in these engines."""
    return f"{'+'.join(sorted(set(engines) - {'eager'})) or 'folded'} {FLOAT32.name}"


def best_of(trials: Iterable[Trial]) -> Trial | None:
    """Return the one closest to EXACT among the fastest trials. None where none is valid and faster than EXACT.

    A GPU is about as fast in float16 as in bfloat16, which has 3 bits less: chance must not choose between them.
    """
    times = {trial: geometric_mean(trial.shares) for trial in trials if trial.is_faster}
    fastest = [trial for trial, share in times.items() if share <= _AS_FAST * min(times.values())]
    return min(fastest, key=lambda trial: (max(trial.deviation, _FLOAT32_DEVIATION), times[trial]), default=None)
