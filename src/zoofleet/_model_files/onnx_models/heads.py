"""Reads how an ONNX graph ends, which shows what its first output holds.

Shapes: N images, C classes, A anchors, E further values of an anchor, K keypoints of V values.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import onnx

_MOVES: Final = ("Cast", "Identity", "Resize", "Squeeze", "Unsqueeze")
_MAX_MOVES: Final = 16


@dataclass(frozen=True, slots=True)
class Head:
    """The last nodes before a graph's first output.

    Attributes:
        operator: the type of the last node that does more than cast, resize, or add or remove an axis.
        selects: whether the graph chooses among its detections, with NMS or a top-k.
        has_scores: whether the output joins boxes, a sigmoid's scores and any further values, as YOLOv8's does.
        is_transposed: whether that output is (N, A, 4 + C + E) instead of (N, 4 + C + E, A).
        extras: E; None if it is unknown.
        keypoint_shape: (K, V) if the further values are keypoints. Otherwise empty.
    """

    operator: str
    selects: bool
    has_scores: bool = False
    is_transposed: bool = False
    extras: int | None = 0
    keypoint_shape: tuple[int, ...] = ()


def read_head(model: onnx.ModelProto) -> Head:
    """Return the head of a model that has at least one output."""
    import onnx

    graph = model.graph
    producers = {name: node for node in graph.node for name in node.output}

    def producer(name: str) -> onnx.NodeProto:
        node = producers.get(name, onnx.NodeProto())
        for _ in range(_MAX_MOVES):  # the graph may be cyclic
            if node.op_type in _MOVES and node.input:
                node = producers.get(node.input[0], onnx.NodeProto())
        return node

    last = producer(graph.output[0].name)
    head = Head(last.op_type, any(node.op_type in ("NonMaxSuppression", "TopK") for node in graph.node))
    if is_transposed := last.op_type == "Transpose" and bool(last.input):
        last = producer(last.input[0])
    if last.op_type != "Concat" or len(last.input) not in (2, 3) or producer(last.input[1]).op_type != "Sigmoid":
        return head
    head = replace(head, has_scores=True, is_transposed=is_transposed)
    if len(last.input) == 2:
        return head
    shapes, further = _inferred_shapes(model), producer(last.input[2])
    shape = shapes.get(last.input[2], ())
    source = shapes.get(further.input[0], ()) if further.op_type == "Reshape" and further.input else ()
    extras = shape[1] if len(shape) == 3 and shape[1] else None
    is_pose = len(source) == 4 and source[2] in (2, 3) and source[1] * source[2] == extras
    return replace(head, extras=extras, keypoint_shape=source[1:3] if is_pose else ())


def _inferred_shapes(model: onnx.ModelProto) -> Mapping[str, tuple[int, ...]]:
    """Return the shapes of a model's inner tensors, with 0 for an unknown size."""
    from onnx import checker, shape_inference

    try:
        values = shape_inference.infer_shapes(model, data_prop=True).graph.value_info
    except (checker.ValidationError, shape_inference.InferenceError, ValueError):  # a worker names what is wrong
        return {}
    return {each.name: tuple(axis.dim_value for axis in each.type.tensor_type.shape.dim) for each in values}
