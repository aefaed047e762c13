"""Recognizes reshapes and transposes that take every n-th channel of an image, as many ShuffleNets split theirs.

Exporters write this in many ways, so the nodes are applied to the indices of the image's values, not matched.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from zoofleet.worker.runtime.onnx.kernels.nodes import Nodes, attributes_of

_MOVES: Final = ("Gather", "Reshape", "Split", "Transpose")
_MAX_NODES: Final = 6
_MAX_VALUES: Final = 1 << 24


class StridedChannels(NamedTuple):
    """The tensor `source[:, start::step]`. The step divides the number of channels."""

    source: str
    start: int
    step: int


def strided_channels(
    name: str, nodes: Nodes, images: Container[str], shapes: Mapping[str, Sequence[int]]
) -> StridedChannels | None:
    """Describe a tensor, if it is such a part of one of `images`. In `shapes`, 0 is a dynamic size."""
    source, path = name, list[str]()
    while source not in images:
        node = nodes.producer(source)
        if node.op_type not in _MOVES or node.domain or not node.input or len(path) == _MAX_NODES:
            return None
        source, path = node.input[0], [source, *path]
    shape = shapes.get(source, [0])
    if not 0 < math.prod(shape) <= _MAX_VALUES or shapes.get(name, [])[2:] != shape[2:]:
        return None
    part = image = np.arange(math.prod(shape), dtype=np.int32).reshape(shape)
    try:
        for output in path:
            part = _moved(part, output, nodes)
        start, (step, rest) = int(part.flat[0]) // image[0, 0].size, divmod(image.size, part.size)
    except (IndexError, TypeError, ValueError):  # an argument is not constant, or not understood
        return None
    fits = step > 1 and not rest and np.array_equal(part, image[:, start::step])
    return StridedChannels(source, start, step) if fits else None


def _moved(array: np.ndarray, output: str, nodes: Nodes) -> np.ndarray:
    """Return an output of a node whose first input is `array`."""
    node = nodes.producer(output)
    attributes = attributes_of(node)
    axis = attributes.get("axis", 0)
    if node.op_type == "Reshape":
        return array.reshape(nodes.integers(node.input[1]))
    if node.op_type == "Transpose":
        return array.transpose(attributes.get("perm"))
    if node.op_type == "Gather":
        if (indices := nodes.array(node.input[1])).size > array.shape[axis]:
            raise ValueError("it repeats values")
        return np.asarray(array.take(indices, axis))
    sizes = nodes.integers(node.input[1]) if any(node.input[1:]) else attributes.get("split")
    parts = np.split(array, len(node.output) if sizes is None else np.cumsum(sizes)[:-1], axis)
    return dict(zip(node.output, parts, strict=True))[output]
