"""The CPU session that tries the kernels, and keeps them only if they agree with ONNX Runtime and are faster.

Shapes: N images of h x w pixels.
"""

from __future__ import annotations

import math
import statistics
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
import onnx

from zoofleet._serving.server.allocator import return_free_memory
from zoofleet.worker.runtime.onnx.kernels.library import Library, UnsupportedError
from zoofleet.worker.runtime.onnx.kernels.partition import PartitionedGraph
from zoofleet.worker.runtime.onnx.sessions import CpuSession, KernelReport, open_session, simplified
from zoofleet.worker.runtime.onnx.yolo_softmax import expand_softmax
from zoofleet.worker.runtime.tolerance import EXACT_ATOL, EXACT_RTOL

_VALIDATED_IMAGES: Final = 2
"""The number of images of a batch that are compared with ONNX Runtime."""

_CLEARLY_FASTER: Final = 0.97
"""The kernels win a comparison if they take at most this share of ONNX Runtime's time."""

_LEAD_TO_KEEP: Final = 2
_LEAD_TO_GIVE_UP: Final = 3
_MAX_COMPARISONS: Final = 9
"""Times are noisy, so batches are compared until one engine leads by enough wins, or else up to this number."""

_MIN_WEIGHT_SHARE: Final = 0.25
"""A graph whose convolutions have a smaller share of its weights, such as a transformer's, gains too little."""


class KernelSession:
    """Runs a graph on the kernels and in ONNX Runtime, and otherwise in ONNX Runtime alone. Used like `CpuSession`.

    Args:
        read_graph: returns the ONNX file, which is not kept in memory.
        threads: the number of threads per run.
        library: the path of the kernels.

    Attributes:
        report: which engine runs the graph, and why.

    Raises:
        Exception: ONNX Runtime cannot load the graph.
    """

    def __init__(self, read_graph: Callable[[], bytes], threads: int, library: str) -> None:
        self._open_plain: Callable[[], CpuSession] = lambda: CpuSession(read_graph(), threads)
        self._lock = threading.Lock()
        self._times: list[tuple[float, float]] = []
        self._graph: PartitionedGraph | None = None
        self._reference: CpuSession | None = None
        self._plain: CpuSession | None = None
        self.report = KernelReport(is_used=True)
        try:
            self._graph, self._reference = _build(read_graph(), threads, library)
        except Exception as error:  # noqa: BLE001 - ONNX Runtime decides whether the graph is valid
            self.report = KernelReport(is_used=False, message=_failure(error))
        first = self._reference or self._plain_session()
        self.dtype, self.clock = first.dtype, first.clock
        self._is_gray, self._has_fixed_batch = first.is_gray, first.has_fixed_batch

    def run(self, images: np.ndarray, names: Sequence[str]) -> list[Any]:
        """Return the named outputs for images (N, 3, h, w)."""
        was_comparing = self._reference is not None
        outputs = self._run(images, names)
        if was_comparing and self._reference is None:
            return_free_memory()  # the weights and activations of the engine that lost
        return outputs

    def _run(self, images: np.ndarray, names: Sequence[str]) -> list[Any]:
        if (graph := self._graph) is None:
            return self._plain_session().run(images, names)
        taken = np.ascontiguousarray(images[:, :1]) if self._is_gray else images
        try:
            reference = self._reference
            values = graph.run(taken) if reference is None else self._validated(graph, reference, taken)
            return [values[name] for name in names]
        except Exception as error:  # noqa: BLE001 - the input is at fault if ONNX Runtime fails too
            message = _failure(error)
        outputs = self._plain_session().run(images, names)
        self._give_up(KernelReport(is_used=False, message=message))
        return outputs

    def _validated(self, graph: PartitionedGraph, reference: CpuSession, images: np.ndarray) -> dict[str, np.ndarray]:
        """Run a batch, after comparing the engines on its last images. Raises UnsupportedError if they differ."""
        sample = images if self._has_fixed_batch else images[-_VALIDATED_IMAGES:]
        start = self.clock()
        wanted = reference.run(sample, graph.handed_over)
        middle = self.clock()
        values = graph.run(sample, keep_all=True)
        times = (self.clock() - middle) / len(sample), (middle - start) / len(sample)
        for name, array in zip(graph.handed_over, wanted, strict=True):
            if not (excess := _rounding(array, values[name])) <= 1:
                raise UnsupportedError(f"{name!r:.80} differs from ONNX Runtime's by {excess:.3g} times the tolerance")
        if np.ptp(sample, axis=(2, 3)).any():  # a blank image proves nothing
            self._count(times)
        return values if len(sample) == len(images) else graph.run(images)

    def _count(self, times: tuple[float, float]) -> None:
        """Record the seconds per image of the kernels and of ONNX Runtime, and choose an engine once one leads."""
        with self._lock:
            if self._reference is None:
                return
            self._times.append(times)
            lead = sum(1 if ours <= _CLEARLY_FASTER * theirs else -1 for ours, theirs in self._times)
            if -_LEAD_TO_GIVE_UP < lead < _LEAD_TO_KEEP and len(self._times) < _MAX_COMPARISONS:
                return
            self._reference = None
            ratio = statistics.median(ours / max(theirs, 1e-9) for ours, theirs in self._times)
            exact_ms = 1e3 * statistics.median(theirs for _, theirs in self._times)
            measured = f"{ratio * exact_ms:.1f} ms per image, against {exact_ms:.1f} ms in ONNX Runtime alone"
            self.report = KernelReport(is_used=True, message=measured)
        if lead < 0:
            self._give_up(KernelReport(is_used=False, message=f"Zoofleet's kernels are no faster: {measured}"))

    def _give_up(self, report: KernelReport) -> None:
        with self._lock:
            self._graph, self._reference, self.report = None, None, report

    def _plain_session(self) -> CpuSession:
        with self._lock:
            if self._plain is None:
                self._plain = self._open_plain()
            return self._plain


def _build(file: bytes, threads: int, library: str) -> tuple[PartitionedGraph, CpuSession]:
    """Return the partitioned graph, and a session that also outputs the tensors which the kernels hand over."""
    if not _is_convolutional(onnx.load_from_string(file).graph):
        raise UnsupportedError("it is not mostly float32 convolutions")
    model = onnx.load_from_string(simplified(expand_softmax(file)))
    del file
    graph = PartitionedGraph(model, Library(library, threads), lambda part: open_session(part, threads))
    known = {value.name for value in model.graph.output}
    model.graph.output.extend(onnx.ValueInfoProto(name=name) for name in graph.handed_over if name not in known)
    return graph, CpuSession(model.SerializeToString(), threads)


def _is_convolutional(graph: onnx.GraphProto) -> bool:
    constants = [*graph.initializer, *(each.t for node in graph.node for each in node.attribute if each.HasField("t"))]
    sizes = [(math.prod(tensor.dims), tensor) for tensor in constants]
    filters = sum(size for size, each in sizes if len(each.dims) == 4 and each.data_type == onnx.TensorProto.FLOAT)
    return filters > _MIN_WEIGHT_SHARE * sum(size for size, _ in sizes)


def _rounding(wanted: np.ndarray, given: np.ndarray) -> float:
    """Return the largest error of a value, as a multiple of EXACT's tolerance. NaN if any value is not finite."""
    if wanted.shape != given.shape:
        return math.inf
    with np.errstate(all="ignore"):
        allowed = EXACT_RTOL * np.abs(wanted) + (EXACT_ATOL * wanted.std() + np.finfo(np.float32).tiny)
        return float((np.abs(given - wanted) / allowed).max())


def _failure(error: Exception) -> str:
    return f"Zoofleet's kernels do not run this model: {str(error)[:300] or type(error).__name__}"
