"""How far a plan's outputs are from EXACT's, and whether that is what its arithmetic explains.

A model is compared region by region (`zoofleet.worker.plans.regions`), each with the inputs that it has in EXACT. What
lies between them chooses among thousands of boxes, or feeds its output back twelve times. There the rounding of a
random model alone makes other boxes and other flows: final results say little of a plan, and the regions' outputs all.

A tolerance that lets through the rounding of 150 layers would let through a swapped channel of another model as well.
Each output is therefore held against a yardstick: the error of the same region, merely converted by torch to the
coarsest arithmetic that the plan may use.

Logits are measured from their mean over the categories, which softmax ignores. Those of a model that was trained with
binary cross-entropy all lie near -8, and measured from 0 any plan would seem close. A classifier's second output,
its embedding, is measured from 0, as a similarity search does.

Letters in shapes: N items of a batch, C categories, H and W pixels.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from zoofleet._wire.kinds import TaskKind
from zoofleet.models.ops import box_iou
from zoofleet.worker.plans.regions import calls
from zoofleet.worker.runtime.onnx.execution import CLEAR_SCORE

MIN_COSINE: Final = 0.995
"""Least cosine of an output: an error of a tenth. In bfloat16 RAFT's feature encoder, of 20 instance norms, is furthest
off with random weights, at 0.9994, and SSDlite with trained ones."""

_YARDSTICK: Final = 2.0
"""How many times the error of the mere conversion a plan's may be. Folding and fusing round elsewhere, which gave
factors of 0.3 to 1.1."""

_FLOAT32_ERROR: Final = 1e-4
"""Relative error of an output that sums in another order explain in float32."""

_EXACT_RTOL: Final = 1e-3
_EXACT_ATOL: Final = 1e-4
"""How far each value of a plan that serves EXACT may be from eager torch's: relative, plus in standard deviations of
its tensor. The zoo is held to the same tolerance against its golden data, for the differences between CPUs."""

_CLEAR_MARGIN: Final = 0.1
"""From which margin between the best and the second category, in standard deviations of an item's logits, they must not
change places. bfloat16 has 8 bits: logits are off by about a hundredth."""

MIN_PIXELS: Final = 0.99
"""Least share of equal labels among the pixels whose margin is clear."""

_SOME_SCORE: Final = 0.3
"""Least score with which the other side must have each detection of `CLEAR_SCORE`."""

_SAME_BOX: Final = 0.7
"""Least overlap (IoU) of boxes that are the same."""

MIN_DETECTIONS: Final = 0.9
"""Least share of the clear detections of either side that the other side has."""

_MAX_END_POINT_ERROR: Final = 0.1
"""Largest mean distance of flows, as a share of the mean flow: twelve rounds of a random RAFT made 0.02."""

_ENOUGH: Final[Mapping[TaskKind, float]] = {
    TaskKind.SEGMENT: MIN_PIXELS,
    TaskKind.DETECT: MIN_DETECTIONS,
    TaskKind.ESTIMATE_FLOW: 1 - _MAX_END_POINT_ERROR,
}

_Leaves = Sequence[Tensor]


@dataclass(frozen=True, slots=True)
class Deviation:
    """How far a plan is from EXACT on the fixed pictures.

    Attributes:
        cosine: the least cosine between an output of a region and EXACT's; NaN where an output is not finite.
        error: the largest error of an output, relative to the output.
        excess: the largest error of an output as a multiple of what it may be; above 1 it is not rounding alone.
        agreement: the share of decisions that are EXACT's, among those that are not a matter of rounding: top-1
            classes, labels of pixels, detections; for flows 1 less the relative end-point error.
        enough: the least agreement that is accepted.
        rounding: the largest error of a single value, as a multiple of the tolerance of EXACT.
    """

    cosine: float
    error: float
    excess: float
    agreement: float
    enough: float
    rounding: float

    @property
    def is_accepted(self) -> bool:
        """Whether the plan may serve in EXACT's place."""
        return self.cosine >= MIN_COSINE and self.excess <= 1 and self.agreement >= self.enough

    @property
    def is_exact(self) -> bool:
        """Whether the plan may serve tasks that ask for EXACT."""
        return self.is_accepted and self.rounding <= 1

    def __str__(self) -> str:
        """Return what operators read of it."""
        return (
            f"cosine {self.cosine:.6f} (at least {MIN_COSINE}), error {self.error:.2g}, {self.excess:.2g} of what "
            f"rounding explains, agreement {self.agreement:.4f} (at least {self.enough:g}), {self.rounding:.2g} of "
            "the tolerance of EXACT"
        )


class Reference:
    """What EXACT gives on fixed pictures, computed once for all plans of a model.

    Args:
        kind: the model's kind of task.
        exact: the model in float32, in evaluation mode.
        run: runs a model on fixed pictures, of more than one size where plans take more than one, and returns each
            item's raw output, as a runner's `forward` does.
        has_sigmoid: whether each logit decides by its sign alone, so that it is measured from 0.
    """

    def __init__(
        self,
        kind: TaskKind,
        exact: nn.Module,
        run: Callable[[nn.Module], Sequence[Mapping[str, Tensor]]],
        *,
        has_sigmoid: bool = False,
    ) -> None:
        self._kind = kind
        self._exact = exact
        self._run = run
        self._has_sigmoid = has_sigmoid
        self._expected: list[Mapping[str, Tensor]] = []
        self._calls = calls(kind, exact, lambda: self._expected.extend(run(exact)))

    @torch.inference_mode()
    def rounding(self, path: str, form: nn.Module) -> float:
        """Return `Deviation.rounding` for what runs in the place of one region, on the region's first call."""
        call = self._calls[path][0]
        return rounding(call.output, form(*call.arguments))

    @torch.inference_mode()
    def compare(self, plan: nn.Module, coarsest: torch.dtype | None = torch.float32) -> Deviation:
        """Compare a plan with EXACT.

        Args:
            plan: what runs in the model's place; its submodules at the regions' paths take what EXACT's take.
            coarsest: the coarsest arithmetic that the plan may use: torch.float32; torch.float16; or torch.bfloat16,
                which is coarser than TF32 too. None for INT8, which torch converts no region to: there is no yardstick
                then, and the cosine and the decisions judge alone.
        """
        outputs: list[_Output] = []
        agreements: list[float] = []
        gives_logits = self._kind in (TaskKind.CLASSIFY, TaskKind.CLASSIFY_CLIP, TaskKind.SEGMENT)
        for path, each in self._calls.items():
            region, instead = self._exact.get_submodule(path), plan.get_submodule(path)
            own = [_Output() for _ in _leaves(each[0].output)]
            merely: nn.Module | None = region
            if coarsest != torch.float32:
                merely = None if coarsest is None else copy.deepcopy(region).to(coarsest)
            for call in each:
                wanted, given = _leaves(call.output), _leaves(instead(*call.arguments))
                roughly = _roughly(merely, call.arguments, wanted)
                for output, one, other, rough in zip(own, wanted, given, roughly, strict=True):
                    is_relative = gives_logits and not self._has_sigmoid and one is wanted[0]
                    origin = one.mean(dim=1, keepdim=True) if is_relative else 0.0  # (N, 1, ...)
                    output.plan.add(one, other, origin)
                    output.yardstick.add(one, rough, origin)
                if gives_logits:
                    agreements.append((same_signs if self._has_sigmoid else same_labels)(wanted[0], given[0]))
            outputs += own
        if self._kind is TaskKind.DETECT:
            agreements = [same_detections(*pair) for pair in zip(self._expected, self._run(plan), strict=True)]
        elif self._kind is TaskKind.ESTIMATE_FLOW:
            agreements = [1 - _end_point_error(*pair) for pair in zip(self._expected, self._run(plan), strict=True)]
        return Deviation(
            min(output.plan.cosine for output in outputs),
            max(output.plan.error for output in outputs),
            max(output.excess for output in outputs),
            min(agreements),
            _ENOUGH.get(self._kind, 1.0),
            max(output.plan.rounding for output in outputs),
        )


@dataclass(slots=True)
class _Distance:
    """How far tensors are from those that are wanted, over all calls of a region.

    In double and without an epsilon: logits of random models are around 1e-10. Over all calls, since the last changes
    of a flow that has settled are next to nothing, and so is what their error does.
    """

    difference: float = 0.0
    wanted: float = 0.0
    given: float = 0.0
    product: float = 0.0
    rounding: float = 0.0

    def add(self, wanted: Tensor, given: Tensor, origin: Tensor | float) -> None:
        """Take in the tensors of a call, both measured from an origin."""
        if wanted.shape != given.shape:
            self.difference = math.inf
            return
        one, other = (wanted.double() - origin).flatten(), (given.double() - origin).flatten()
        self.difference += float((one - other).square().sum())
        self.wanted += float(one.square().sum())
        self.given += float(other.square().sum())
        self.product += float(one @ other)
        self.rounding = max(self.rounding, rounding(wanted, given))

    @property
    def error(self) -> float:
        """The norm of the difference, relative to that of what is wanted; infinite for what is not finite."""
        if self.difference == 0:  # also where all is 0: ViTs begin with a head of zeros
            return 0.0
        return math.sqrt(self.difference / self.wanted) if math.isfinite(self.difference) and self.wanted else math.inf

    @property
    def cosine(self) -> float:
        """The cosine of the angle between what is wanted and what is given."""
        if self.error in (0.0, math.inf):
            return 1.0 if self.error == 0 else -1.0
        return self.product / math.sqrt(self.wanted * self.given) if self.given else 0.0


@dataclass(slots=True)
class _Output:
    """One output of a region: how far it is by the plan, and where the region is merely converted."""

    plan: _Distance = field(default_factory=_Distance)
    yardstick: _Distance = field(default_factory=_Distance)

    @property
    def excess(self) -> float:
        """The plan's error as a multiple of what it may be."""
        return self.plan.error / (_FLOAT32_ERROR + _YARDSTICK * self.yardstick.error)


def similarity(wanted: Tensor, given: Tensor, origin: Tensor | float) -> float:
    """Return the cosine of two outputs from an origin if their norms are equal, and less if they are not."""
    distance = _Distance()
    distance.add(wanted, given, origin)
    return 1 - distance.error**2 / 2


def rounding(wanted: Any, given: Any) -> float:
    """Return the largest error of a value in a region's output, as a multiple of the tolerance of EXACT."""
    worst = 0.0
    for one, other in zip(_leaves(wanted), _leaves(given), strict=True):
        if one.shape != other.shape or not other.isfinite().all():
            return math.inf
        tolerance = _EXACT_RTOL * one.abs() + _EXACT_ATOL * one.std(correction=0)
        worst = max(worst, float(((other - one).abs() / tolerance).nan_to_num(0.0).max()))  # 0 / 0 is no error
    return worst


def _leaves(output: Any) -> list[Tensor]:
    """Return a region's outputs; a segmenter's auxiliary output is none of them, since not every plan makes it."""
    if isinstance(output, Mapping) and "out" in output:
        output = output["out"]
    return [leaf for leaf in pytree.tree_leaves(output) if isinstance(leaf, Tensor)]


def _roughly(merely: nn.Module | None, arguments: tuple[Any, ...], wanted: _Leaves) -> _Leaves:
    """Return what a merely converted region gives.

    Args:
        merely: the region in the coarsest arithmetic of the plan. None where there is no such thing.
        arguments: what the region is called with.
        wanted: what the region gives in EXACT.
    """
    if merely is None:
        return [torch.full_like(tensor, math.inf) for tensor in wanted]
    dtype = next((tensor.dtype for tensor in merely.parameters()), torch.float32)
    if dtype == torch.float32:
        return wanted
    try:
        return _leaves(merely(*pytree.tree_map_only(Tensor, lambda tensor: tensor.to(dtype), arguments)))
    except RuntimeError:  # an operator that has no kernel for the dtype; compiled, it may well have one
        return [torch.full_like(tensor, math.inf) for tensor in wanted]


def same_labels(wanted: Tensor, given: Tensor) -> float:
    """Return the share of equal best categories of logits (N, C, ...) where EXACT's margin is clear, or 1."""
    best = wanted.topk(2, dim=1)
    clear = best.values[:, 0] - best.values[:, 1] > _CLEAR_MARGIN * wanted.std(dim=1)  # (N, ...)
    same = given.argmax(dim=1) == best.indices[:, 0]
    return float(same[clear].double().mean()) if clear.any() else 1.0


def same_signs(wanted: Tensor, given: Tensor) -> float:
    """Return the share of logits (N, C) on the same side of 0 where EXACT's are clearly off it, or 1."""
    clear = wanted.abs() > _CLEAR_MARGIN * wanted.abs().mean().clamp(min=1.0)
    return float(((wanted > 0) == (given > 0))[clear].double().mean()) if clear.any() else 1.0


def same_detections(wanted: Mapping[str, Tensor], given: Mapping[str, Tensor]) -> float:
    """Return the share of either side's clear detections that the other side has."""
    return min(_found(wanted, given), _found(given, wanted))


def _found(wanted: Mapping[str, Tensor], given: Mapping[str, Tensor]) -> float:
    clear, some = wanted["scores"] >= CLEAR_SCORE, given["scores"] >= _SOME_SCORE
    if not clear.any():
        return 1.0
    overlaps = box_iou(wanted["boxes"][clear], given["boxes"][some]) >= _SAME_BOX  # (clear, some)
    alike = wanted["labels"][clear][:, None] == given["labels"][some]
    return float((overlaps & alike).any(dim=1).double().mean())


def _end_point_error(wanted: Mapping[str, Tensor], given: Mapping[str, Tensor]) -> float:
    """Return the mean distance of flows (2, H, W), relative to the mean length of those wanted."""
    one, other = wanted["flow"].double(), given["flow"].double()
    return float((one - other).norm(dim=0).mean() / one.norm(dim=0).mean())
