"""Defines the *regions* of each model, the submodules that are compiled, and exports them.

An image classifier, clip classifier or segmenter is a single region. A detector's regions are its backbone and heads.
RAFT's are its encoders, its update block and its upsampling mask predictor. Together, the regions hold all weights. The
code between them has data-dependent shapes or uses our own operators, so it is not compiled.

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
"""Part of the cache key. Increase it when the compiled regions change, so that old packages are not reused."""

Range: TypeAlias = tuple[int, int]
"""The minimum and maximum length of a dimension."""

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
"""The paths of the submodules that are regions, by kind of task. A model need not have all of them."""

_ITEMS: Final[Range] = (1, 256)
"""Range of batch sizes that an exported region accepts."""

_BOXES: Final[Range] = (1, 65536)
"""Range of the total number of RoIs in a batch. Each image may have 1000 proposals."""

_SIDES: Final[Range] = (1, 8192)
"""Range of a variable height or width, in pixels or cells. Presets fix the shorter side, and allow 4 Mi pixels."""


@dataclass(frozen=True, slots=True)
class Call:
    """The arguments and the output of one call of a region."""

    arguments: tuple[Any, ...]
    output: Any


@dataclass(frozen=True, slots=True)
class Region:
    """A submodule that is compiled separately and then replaced by its compiled version.

    Attributes:
        path: the submodule's name within the model; empty for the model itself.
        arguments: example arguments from a real call: float32 tensors, or lists of them.
        dynamic: for each of these tensors, in the order of `torch.utils._pytree.tree_leaves`, the dimensions whose
            length varies.
    """

    path: str
    arguments: tuple[Any, ...]
    dynamic: tuple[Mapping[int, Range], ...]

    @property
    def has_one_size(self) -> bool:
        """Whether the batch size is the only dimension of the arguments that varies."""
        return all(axes == {0: _ITEMS} for axes in self.dynamic)

    @property
    def shapes(self) -> tuple[Shape, ...]:
        """The shapes of the tensors that the exported region accepts."""
        return tuple(
            tuple(axes.get(axis, (length, length)) for axis, length in enumerate(leaf.shape))
            for leaf, axes in zip(pytree.tree_leaves(self.arguments), self.dynamic, strict=True)
        )

    def export(self, module: nn.Module) -> ExportedProgram:
        """Export the region for channels-last arguments (see `arranged`), keeping its dynamic dimensions variable.

        Args:
            module: the submodule, or a copy of it whose norms are folded.

        Raises:
            RuntimeError: the module cannot be exported. torch.export's own errors are subclasses of it.
        """
        leaves, tree = pytree.tree_flatten(self.arguments)
        # torch.export treats a dimension of length 1 as constant, so use a batch of at least 2.
        examples = [leaf if leaf.shape[0] > 1 else torch.cat([leaf, leaf]) for leaf in leaves]
        arguments = arranged(pytree.tree_unflatten(examples, tree))
        shapes = [{axis: Dim.DYNAMIC(min=low, max=high) for axis, (low, high) in axes.items()} for axes in self.dynamic]
        with torch.no_grad():
            return torch.export.export(
                module, arguments, dynamic_shapes=pytree.tree_unflatten(shapes, tree), strict=False
            )


def arranged(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Convert a region's 4-D and 5-D arguments to the channels-last format, and make the others contiguous."""
    formats = {4: torch.channels_last, 5: torch.channels_last_3d}
    same: tuple[Any, ...] = pytree.tree_map_only(
        Tensor, lambda x: x.contiguous(memory_format=formats.get(x.ndim, torch.contiguous_format)), arguments
    )
    return same


def region_paths(kind: TaskKind, module: nn.Module) -> tuple[str, ...]:
    """Return the submodule paths of a model's regions. Together, the regions hold all of its parameters."""
    return tuple(path for path in _PATHS[kind] if _has(module, path))


def _has(module: nn.Module, path: str) -> bool:
    try:
        return isinstance(module.get_submodule(path), nn.Module)
    except AttributeError:  # the submodule is missing or None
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
        run_example: runs the module on an example, which determines the fixed dimensions.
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
    """Run a model, and return the recorded calls of each region, by path and in order.

    Mask and keypoint heads get no input if nothing is detected, so they are always called on crops of a feature map.

    Args:
        kind: the model's kind of task.
        module: the model, in evaluation mode.
        run: runs the module.
    """
    made: dict[str, list[Call]] = {path: [] for path in region_paths(kind, module)}

    def record(path: str, _: nn.Module, arguments: tuple[Any, ...], output: Any) -> None:
        # Copy the output, because the model may later modify it in place.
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
    """Return a substitute for pooled RoIs: four corner crops of `size` from the first of `features` (N, C, H, W)."""
    height, width = size
    corners = torch.cartesian_prod(
        torch.linspace(0, features.shape[2] - height, 2).long(), torch.linspace(0, features.shape[3] - width, 2).long()
    )  # (4, 2)
    return torch.stack([features[0, :, y : y + height, x : x + width] for y, x in corners.tolist()])
