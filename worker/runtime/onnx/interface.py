"""Changes the inputs and outputs of a checked ONNX graph. It runs in the child process of `graph_check`."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count
from typing import Any, Final

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from zoofleet.errors import InvalidArgumentError
from zoofleet.worker.runtime.onnx.steps import FLOAT, Steps, Value

__all__ = ["adapt_inputs", "adapt_outputs", "opset_of"]

_FLOATS: Final = (TensorProto.FLOAT, TensorProto.FLOAT16)
_BYTES: Final = (TensorProto.UINT8, TensorProto.INT32)
_PIXEL_TYPES: Final = (*_FLOATS, *_BYTES, TensorProto.DOUBLE)
_SIZES: Final = "orig_target_sizes"
"""The second input of RT-DETR's and D-FINE's own exports: the width and height that boxes are scaled to."""

_MASK: Final = "pixel_mask"
"""The second input of some exports of DETR: 1 for each pixel that is not padding."""

_AXES_AS_INPUT: Final = 13


def opset_of(model: onnx.ModelProto) -> int:
    """Return the version of the default operator set."""
    return max((each.version for each in model.opset_import if each.domain in ("", "ai.onnx")), default=0)


def adapt_inputs(model: onnx.ModelProto) -> dict[str, Any]:
    """Give a graph one float input (N, C, h, w). A graph that takes bytes then takes values from 0 to 1.

    Returns:
        `shape`, with 0 for each dynamic axis, `takes_bytes`, and `notes` for the user.

    Raises:
        InvalidArgumentError: it has no image input, or another input.
    """
    graph = model.graph
    constants = {tensor.name for tensor in graph.initializer}
    inputs = [value for value in graph.input if value.name not in constants]
    ranked = sorted(inputs, key=lambda value: (value.name in (_SIZES, _MASK), len(_shape(value)) != 4))
    if not 1 <= len(ranked) <= 2 or not all(_follows_from_shape(other, ranked[0]) for other in ranked[1:]):
        names = ", ".join(repr(value.name[:80]) for value in inputs[:8])
        raise InvalidArgumentError(
            f"the model has {len(inputs)} inputs ({names}); accepted: the images, and optionally {_SIZES} or "
            f"{_MASK}. Export it with the images as its only argument"
        )
    image, *others = ranked
    tensor = image.type.tensor_type
    shape = _shape(image)
    is_last = len(shape) == 4 and shape[3] in (1, 3) and shape[1] not in (1, 3)
    if len(shape) != 4 or not (is_last or shape[1] in (0, 1, 3)) or tensor.elem_type not in _PIXEL_TYPES:
        kind = TensorProto.DataType.Name(tensor.elem_type) if tensor.elem_type in TensorProto.DataType.values() else "?"
        raise InvalidArgumentError(
            f"the model's input is {kind.lower()} {tuple(size or 'any' for size in shape[:8])}; accepted: floats or "
            "bytes with 1 or 3 channels, as (N, C, height, width) or (N, height, width, C)"
        )
    steps, notes, takes_bytes = Steps(), [], tensor.elem_type in _BYTES
    pixels: Value = image.name
    if is_last:
        pixels = steps("Transpose", pixels, perm=[0, 2, 3, 1])
        axes = [onnx.TensorShapeProto.Dimension.FromString(each.SerializeToString()) for each in tensor.shape.dim]
        tensor.shape.CopyFrom(onnx.TensorShapeProto(dim=[axes[axis] for axis in (0, 3, 1, 2)]))
        shape = [shape[axis] for axis in (0, 3, 1, 2)]
        notes.append("the model takes its channels last, so a transpose was prepended")
    if takes_bytes:
        # Round with Floor instead of leaving that to the cast: bfloat16 would round 255.5 to 256, which is 0 as a byte.
        pixels = steps("Floor", steps("Add", steps("Mul", pixels, steps.floats(255)), steps.floats(0.5)))
        notes.append("the model takes integers, so it gets the image's bytes without normalization")
    if tensor.elem_type not in _FLOATS:
        pixels, tensor.elem_type = steps("Cast", pixels, to=tensor.elem_type), FLOAT
    replaced: dict[str, Value] = {image.name: pixels}
    for other in others:
        whole, is_mask = steps("Shape", image.name), other.name == _MASK
        values, sides = steps.take(whole, [3, 2], 0), steps.ints([2])  # (N, 2)
        if is_mask:  # (N, h, w), which some exports fix at another size
            fixed = _shape(other)[1:]
            values, sides = steps.ints(1), steps.ints(fixed) if all(fixed) else steps.take(whole, [2, 3], 0)
        values = steps("Expand", values, steps("Concat", steps.take(whole, [0], 0), sides, axis=0))
        replaced[other.name] = steps("Cast", values, to=other.type.tensor_type.elem_type)
        notes.append(f"{other.name!r:.80} is set to {'ones' if is_mask else 'the size of the input'}")
        graph.input.remove(other)
    if steps.nodes:
        prefix = _unused_prefix(graph)
        for node in graph.node:
            node.input[:] = [_name(replaced.get(name, name), prefix) for name in node.input]
        for place, node in enumerate(_nodes(steps, prefix, opset_of(model), {})):
            graph.node.insert(place, node)
        del graph.value_info[:]  # it may repeat the old input
    return {"shape": shape, "takes_bytes": takes_bytes, "notes": notes}


def _shape(value: onnx.ValueInfoProto) -> list[int]:
    tensor = value.type.tensor_type
    return [max(axis.dim_value, 0) for axis in tensor.shape.dim] if tensor.HasField("shape") else [0] * 4


def _follows_from_shape(other: onnx.ValueInfoProto, image: onnx.ValueInfoProto) -> bool:
    """Return whether a second input can be computed from the image's shape.

    A size input with an unknown name qualifies only for square images, because the order of its sides is unknown.
    """
    sides = _shape(image)[2:]
    is_size = _shape(other)[1:] == [2] and any(word in other.name.lower() for word in ("size", "shape"))
    return other.name in (_SIZES, _MASK) or (is_size and len(sides) == 2 and sides[0] == sides[1] > 0)


def adapt_outputs(model: onnx.ModelProto, steps: Steps) -> None:
    """Append steps to a graph. The outputs that they replace keep their names."""
    graph, prefix = model.graph, _unused_prefix(model.graph)
    renamed = {name: f"{prefix}original/{name}" for name in steps.outputs}
    for node in graph.node:
        node.input[:] = [renamed.get(name, name) for name in node.input]
        node.output[:] = [renamed.get(name, name) for name in node.output]
    graph.node.extend(_nodes(steps, prefix, opset_of(model), renamed))
    for output in graph.output:
        if output.name in steps.outputs:
            graph.node.append(helper.make_node("Identity", [_name(steps.outputs[output.name], prefix)], [output.name]))
            output.ClearField("type")
    del graph.value_info[:]


def _unused_prefix(graph: onnx.GraphProto) -> str:
    names = [name for node in graph.node for name in (*node.input, *node.output)]
    used = {name.partition("/")[0] for name in names}
    return next(f"adapted{number}/" for number in count() if f"adapted{number}" not in used)


def _name(value: Value, prefix: str) -> str:
    return value if isinstance(value, str) else f"{prefix}{value}"


def _nodes(steps: Steps, prefix: str, opset: int, renamed: Mapping[str, str]) -> list[onnx.NodeProto]:
    nodes = []
    for step in steps.nodes:
        inputs = [_name(renamed.get(value, value), prefix) for value in step["inputs"]]
        outputs, attributes = [_name(value, prefix) for value in step["outputs"]], step["attributes"]
        if step["op"] == "Constant":
            attributes = {"value": numpy_helper.from_array(np.array(attributes["value"], attributes["dtype"]))}
        elif step["op"] == "Unsqueeze" and opset >= _AXES_AS_INPUT:
            inputs.append(f"{outputs[0]}/axes")
            axes, attributes = numpy_helper.from_array(np.array(attributes["axes"], np.int64)), {}
            nodes.append(helper.make_node("Constant", [], inputs[-1:], value=axes))
        nodes.append(helper.make_node(step["op"], inputs, outputs, **attributes))
    return nodes
