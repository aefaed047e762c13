"""Runs an ONNX model in OpenVINO in float32, and compares its first calls with ONNX Runtime. It imports no torch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
import onnx

from zoofleet._serving.server.allocator import return_free_memory
from zoofleet.worker.runtime.onnx.first_token import keep_first_token
from zoofleet.worker.runtime.onnx.sessions import VALIDATED_CALLS, CpuSession, compiled_graphs
from zoofleet.worker.runtime.onnx.validation import Expected
from zoofleet.worker.runtime.onnx.widening import widen

__all__ = ["OpenVinoFloat32Session"]

_UNVERIFIABLE: Final = frozenset(
    ("DynamicQuantizeLinear", "If", "Loop", "NonMaxSuppression", "NonZero", "QuantizeLinear", "Scan")
)
"""Operators whose result on a few images says too little about other images."""


class OpenVinoFloat32Session:
    """OpenVINO in float32, for images of one size. Used like `CpuSession`.

    Args:
        read_graph: returns the ONNX file. Any float16 is computed in float32.
        threads: the number of threads per run.
        size: the height and width of the images.
        streams: the number of runs at once.
        is_detector: whether the outputs are boxes, whose order among equal scores does not matter.

    Raises:
        ValueError: the graph has an operator that cannot be validated.
    """

    dtype = "float32"

    def __init__(
        self,
        read_graph: Callable[[], bytes],
        threads: int,
        size: Sequence[int],
        *,
        streams: int = 1,
        is_detector: bool = False,
    ) -> None:
        model = onnx.load_from_string(file := read_graph())
        operators = {node.op_type for node in model.graph.node}
        if found := operators & _UNVERIFIABLE:
            raise ValueError(f"a graph with {min(found)} cannot be validated")
        files = [model.SerializeToString(), file] if widen(model.graph) else [file]
        del model
        self._graphs = compiled_graphs(
            lambda: _rewritten(read_graph()), threads, streams, size=size, is_exact=True, is_stable=not is_detector
        )
        self._references = [CpuSession(each, threads) for each in files]
        self._has_ranking = "TopK" in operators
        self._calls = 0

    def run(self, images: np.ndarray, names: Sequence[str], threads: int = 1) -> list[Any]:
        """Return the named outputs for images (N, 3, h, w). Raises FloatingPointError if a validated call deviates."""
        taken = images[:, :1] if self._graphs.narrow.is_gray else images
        outputs = self._graphs.run(threads, [np.ascontiguousarray(taken.transpose(0, 2, 3, 1))], names)
        if references := self._references:  # another thread may clear them
            self._validate(names, outputs, [each.run(images, names) for each in references])
            self._calls += 1
            if self._calls >= VALIDATED_CALLS:
                self._references = []
                return_free_memory()
        return outputs

    def _validate(self, names: Sequence[str], outputs: list[np.ndarray], expected: list[list[np.ndarray]]) -> None:
        def named(arrays: Sequence[np.ndarray]) -> dict[str, np.ndarray]:
            # Rounding can swap the rows of nearly equal scores.
            ordered = (np.sort(each, axis=1) if self._has_ranking and each.ndim > 1 else each for each in arrays)
            return dict(zip(names, ordered, strict=True))

        in_float32, *in_float16 = map(named, expected)
        error, name = Expected(in_float32, dict(*in_float16), 0.0).largest_error(named(outputs))
        if error > 1:
            raise FloatingPointError(f"{name:.80} differs from ONNX Runtime by {error:.3g} times the tolerance")


def _rewritten(file: bytes) -> bytes:
    model = onnx.load_from_string(file)
    return keep_first_token(model.SerializeToString() if widen(model.graph) else file)
