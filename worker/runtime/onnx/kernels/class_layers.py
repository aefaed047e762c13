"""Computes the class probabilities of YOLOv5 only for the anchors whose objectness is high enough.

Each level of its head is one 1x1 convolution that gives the box, objectness and classes of several anchors per pixel.
The classes are most of that convolution, and of everything that the head copies afterwards.

Shapes: N images, C classes, B anchors per pixel, F features, H x W pixels of a level, K anchors that are kept.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

import numpy as np
import onnx
from onnx import helper, numpy_helper

from zoofleet._conv_abi import Activation
from zoofleet.worker.runtime.onnx.kernels.library import Geometry, Library, PackedWeights
from zoofleet.worker.runtime.onnx.kernels.nodes import Nodes, attributes_of
from zoofleet.worker.runtime.onnx.kernels.windows import geometry_of

_FEATURES: Final = "class features "
"""The prefix of the output with a level's features, (N, H, W, F)."""

_WEIGHT: Final = " weight"
_BIAS: Final = " bias"
"""The suffixes after that output's name for the classes' weights, (B, C, F, 1, 1), and bias, (B, C)."""


class _Level(NamedTuple):
    """The nodes of a level whose constants depend on the number of classes, and its B."""

    conv: onnx.NodeProto
    unflatten: onnx.NodeProto
    split: onnx.NodeProto
    flatten: onnx.NodeProto
    anchors: int


def detach_classes(graph: onnx.GraphProto, rows: str, width: int) -> None:
    """Remove the classes from the tensor `rows` (N, A, width), and add the outputs that `ClassLayers` needs.

    It changes nothing unless the graph ends like YOLOv5's after `keep_channels_last`.
    """
    nodes, uses = Nodes(graph), Counter(name for node in graph.node for name in node.input)
    uses.update(value.name for value in graph.output)
    parts = nodes.inputs(rows, "Concat", None, axis=1)
    levels = [level for part in parts if (level := _level(nodes, uses, part, width))]
    readers = [nodes.inputs(node.output[0], "Slice", 4) for node in graph.node if rows in node.input]
    reads_boxes = all(nodes.integers(end) in ([2], [4]) for _, _, end, _ in readers)
    if len(levels) < len(parts) or not reads_boxes:
        return
    for number, (conv, unflatten, split, flatten, anchors) in enumerate(levels):
        features = f"{_FEATURES}{number}"
        graph.node.append(helper.make_node("Transpose", conv.input[:1], [features], perm=[0, 2, 3, 1]))
        graph.output.append(onnx.ValueInfoProto(name=features))
        for place, suffix in enumerate((_WEIGHT, _BIAS), 1):
            by_anchor = np.stack(np.split(nodes.array(conv.input[place]), anchors))
            conv.input[place] = f"{features}{suffix} of boxes"
            graph.initializer.append(numpy_helper.from_array(np.concatenate(by_anchor[:, :5]), conv.input[place]))
            graph.initializer.append(numpy_helper.from_array(by_anchor[:, 5:], features + suffix))
        for node, last in ((unflatten, 5), (split, 1), (flatten, 5)):
            if len(node.input) == 1:
                next(each for each in node.attribute if each.name == "split").ints[-1] = last
            else:
                node.input[1] = nodes.constant(f"{node.output[0]} sizes", *nodes.integers(node.input[1])[:-1], last)


def _level(nodes: Nodes, uses: Counter[str], part: str, width: int) -> _Level | None:
    """Return the level that gives some rows, if its classes only pass through a sigmoid and have no other reader."""
    joined, flat_shape = nodes.inputs(part, "Reshape", 2)
    scores = nodes.inputs(joined, "Concat", 3, axis=4)[2]
    split = nodes.producer(scores)
    if split.op_type != "Split" or split.output[2:] != [scores] or attributes_of(split).get("axis") != 4:
        return None
    (logits,) = nodes.inputs(split.input[0], "Sigmoid", 1)
    (unflattened,) = nodes.inputs(logits, "Transpose", 1, perm=[0, 3, 1, 2, 4])
    last, shape = nodes.inputs(unflattened, "Reshape", 2)
    (maps,) = nodes.inputs(last, "Transpose", 1, perm=[0, 2, 3, 1])
    conv, chain = nodes.producer(maps), (part, joined, scores, split.input[0], logits, unflattened, last, maps)
    if conv.op_type != "Conv" or len(conv.input) != 3 or any(uses[name] != 1 for name in chain):
        return None
    weight, bias, attributes = nodes.array(conv.input[1]), nodes.array(conv.input[2]), attributes_of(conv)
    geometry, anchors = geometry_of(attributes, weight.shape, attributes.get("group", 1), None), bias.size // width
    if geometry is None or not geometry.is_pointwise or not len(weight) == bias.size == anchors * width:
        return None
    sizes = attributes_of(split).get("split", nodes.integers(split.input[-1]))
    found = sizes, nodes.integers(shape)[3:], nodes.integers(flat_shape)[2:]
    if found != ([2, 2, width - 4], [anchors, width], [width]):
        return None
    return _Level(conv, nodes.producer(unflattened), split, nodes.producer(part), anchors)


class ClassLayers:
    """The layers that `detach_classes` has removed from a graph. It is false if there are none."""

    def __init__(self, graph: onnx.GraphProto, library: Library) -> None:
        self._library = library
        self._layers: list[tuple[str, PackedWeights]] = []  # for each level, and each anchor of a pixel
        nodes = Nodes(graph)
        for name in (value.name for value in graph.output if value.name.startswith(_FEATURES)):
            for weight, bias in zip(nodes.array(name + _WEIGHT), nodes.array(name + _BIAS), strict=True):
                geometry = Geometry(weight.shape[1], len(weight), 1, 1, 0, 1, 1)
                self._layers.append((name, library.pack(geometry, weight, bias)))

    def __bool__(self) -> bool:
        return bool(self._layers)

    def probabilities(self, outputs: Mapping[str, np.ndarray], is_kept: np.ndarray) -> np.ndarray:
        """Return (N, K, C) for the graph's outputs and a mask of all anchors."""
        parts, steps, start = [], [], 0
        for name, weights in self._layers:
            count, height, width, channels = outputs[name].shape
            pixels = outputs[name].reshape(count, 1, -1, channels)
            kept = pixels.compress(is_kept[start : start + height * width], axis=2)  # (N, 1, K, F)
            parts.append(np.empty((*kept.shape[:3], weights.geometry.out_channels), np.float32))
            if kept.size:
                steps.append(self._library.bind(weights, kept, parts[-1], activation=Activation.SIGMOID))
            start += height * width
        self._library.joined(steps)(1)
        return np.concatenate(parts, axis=2)[:, 0]
