"""What of each model is compiled: its regions, and how each is exported.

A classifier, also of clips, and a segmenter is one region. Of a detector the regions are its backbone and heads, of
RAFT its encoders, its update and what upsamples the flow: all that has weights. What lies between them makes as many
boxes as there are, or is an operator of our own, and stays as it is.

Letters in shapes: N items of a batch, C channels, H and W pixels or cells.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor, nn
from torch.export import Dim, ExportedProgram
from torch.utils import _pytree as pytree

from zoofleet._wire.kinds import TaskKind
from zoofleet.models.detection import Detector

__all__ = ["VERSION", "Call", "Range", "Region", "Shape", "arranged", "calls", "is_resized", "region_paths", "regions"]

VERSION: Final = 6
"""Raised with each change of what is compiled, so that no older package is taken from a cache."""

Range: TypeAlias = tuple[int, int]
"""The least and the greatest length of a dimension."""

Shape: TypeAlias = tuple[Range, ...]
"""The range of each dimension of a tensor."""

_PATHS: Final[Mapping[TaskKind, tuple[str, ...]]] = {
    TaskKind.CLASSIFY: ("",),
    TaskKind.CLASSIFY_CLIP: ("",),
    TaskKind.SEGMENT: ("",),
    TaskKind.DETECT: (
        "backbone",
        "head",
        "rpn.head",
        "roi_heads.box_head",
        "roi_heads.box_predictor",
        "roi_heads.mask_head",
        "roi_heads.mask_predictor",
        "roi_heads.keypoint_head",
        "roi_heads.keypoint_predictor",
    ),
    TaskKind.ESTIMATE_FLOW: ("feature_encoder", "context_encoder", "update_block", "mask_predictor"),
}
"""The submodules that are regions, where a model has them."""

_ITEMS: Final[Range] = (1, 256)
"""How many items a batch may have."""

_BOXES: Final[Range] = (1, 65536)
"""How many regions of interest all images of a batch may have: 1000 proposals each."""

_SIDES: Final[Range] = (1, 8192)
"""Pixels or cells of a side that varies: presets fix the shorter one, and allow 4 Mi pixels."""


@dataclass(frozen=True, slots=True)
class Call:
    """What a region was called with, and what it returned."""

    arguments: tuple[Any, ...]
    output: Any


@dataclass(frozen=True, slots=True)
class Region:
    """A submodule that is compiled alone, and then stands in the submodule's place.

    Attributes:
        path: the submodule's name within the model; empty for the model itself.
        arguments: what it was called with: float32 tensors, and lists of such.
        dynamic: for each of these tensors, in the order of `torch.utils._pytree.tree_leaves`, the dimensions whose
            length varies.
    """

    path: str
    arguments: tuple[Any, ...]
    dynamic: tuple[Mapping[int, Range], ...]

    @property
    def has_one_size(self) -> bool:
        """Whether nothing of its arguments varies but the number of items."""
        return all(axes == {0: _ITEMS} for axes in self.dynamic)

    @property
    def shapes(self) -> tuple[Shape, ...]:
        """The shapes of the tensors that the exported region accepts."""
        return tuple(
            tuple(axes.get(axis, (length, length)) for axis, length in enumerate(leaf.shape))
            for leaf, axes in zip(pytree.tree_leaves(self.arguments), self.dynamic, strict=True)
        )

    def export(self, module: nn.Module) -> ExportedProgram:
        """Export what stands for the submodule, for `arranged` arguments of any length in the dynamic dimensions.

        Args:
            module: the submodule, or a copy of it whose norms are folded.

        Raises:
            RuntimeError: torch.export's own errors among its subclasses: the module cannot be exported so.
        """
        leaves, tree = pytree.tree_flatten(self.arguments)
        # Export takes a length of 1, unlike one of 2, for one that never changes.
        examples = [leaf if leaf.shape[0] > 1 else torch.cat([leaf, leaf]) for leaf in leaves]
        arguments = arranged(pytree.tree_unflatten(examples, tree))
        shapes = [{axis: Dim.DYNAMIC(min=low, max=high) for axis, (low, high) in axes.items()} for axes in self.dynamic]
        with torch.no_grad():
            return torch.export.export(
                module, arguments, dynamic_shapes=pytree.tree_unflatten(shapes, tree), strict=False
            )


def arranged(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return arguments of a region with the channels last in memory, where they have channels."""
    formats = {4: torch.channels_last, 5: torch.channels_last_3d}
    same: tuple[Any, ...] = pytree.tree_map_only(
        Tensor, lambda x: x.contiguous(memory_format=formats.get(x.ndim, torch.contiguous_format)), arguments
    )
    return same


def region_paths(kind: TaskKind, module: nn.Module) -> tuple[str, ...]:
    """Return the names of a model's regions within it; together they have all of its parameters."""
    return tuple(path for path in _PATHS[kind] if _has(module, path))


def _has(module: nn.Module, path: str) -> bool:
    try:
        return isinstance(module.get_submodule(path), nn.Module)
    except AttributeError:  # a part that this model does not have, or that is None
        return False


def is_resized(kind: TaskKind, module: nn.Module) -> bool:
    """Return whether a model takes images of varying size."""
    return kind in (TaskKind.SEGMENT, TaskKind.ESTIMATE_FLOW) or (
        isinstance(module, Detector) and module.transform.fixed_size is None
    )


def regions(kind: TaskKind, module: nn.Module, run_example: Callable[[], object]) -> tuple[Region, ...]:
    """Return a model's regions.

    Args:
        kind: the model's kind of task.
        module: the model, in evaluation mode.
        run_example: runs the module on an example, by which the shapes that do not vary are known.
    """
    resized = is_resized(kind, module)
    return tuple(
        Region(path, first.arguments, tuple(_dynamic(path, resized) for _ in pytree.tree_leaves(first.arguments)))
        for path, (first, *_) in calls(kind, module, run_example).items()
    )


def _dynamic(path: str, resized: bool) -> Mapping[int, Range]:
    if path.startswith("roi_heads."):
        return {0: _BOXES}
    return {0: _ITEMS, 2: _SIDES, 3: _SIDES} if resized else {0: _ITEMS}


@torch.inference_mode()
def calls(kind: TaskKind, module: nn.Module, run: Callable[[], object]) -> dict[str, list[Call]]:
    """Return the calls of a model's regions, by path, in their order.

    Heads for masks and keypoints, which get no box where nothing is found, are called with parts of feature maps.

    Args:
        kind: the model's kind of task.
        module: the model, in evaluation mode.
        run: runs the module.
    """
    made: dict[str, list[Call]] = {path: [] for path in region_paths(kind, module)}

    def record(path: str, _: nn.Module, arguments: tuple[Any, ...], output: Any) -> None:
        # A copy, since the model may go on to change it in place.
        made[path].append(Call(arguments, pytree.tree_map_only(Tensor, Tensor.clone, output)))

    hooks = [module.get_submodule(path).register_forward_hook(partial(record, path)) for path in made]
    try:
        run()
    finally:
        for hook in hooks:
            hook.remove()
    for branch in ("mask", "keypoint"):
        head, predictor = f"roi_heads.{branch}_head", f"roi_heads.{branch}_predictor"
        if head in made:
            pool: Any = module.get_submodule(f"roi_heads.{branch}_roi_pool")
            features = _pooled(made["rpn.head"][0].arguments[0][0], pool.output_size)
            for path in (head, predictor):
                made[path] = [Call((features,), module.get_submodule(path)(features))]
                features = made[path][0].output
    return made


def _pooled(features: Tensor, size: tuple[int, int]) -> Tensor:
    """Return what stands for pooled regions: four parts of a size, of the first image's features (N, C, H, W)."""
    height, width = size
    corners = torch.cartesian_prod(
        torch.linspace(0, features.shape[2] - height, 2).long(), torch.linspace(0, features.shape[3] - width, 2).long()
    )  # (4, 2)
    return torch.stack([features[0, :, y : y + height, x : x + width] for y, x in corners.tolist()])
