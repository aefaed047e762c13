"""Regions as CUDA graphs: their kernels are recorded once for each of a few batch sizes, and then launched in one call.

A small batch takes a GPU less time than Python needs to launch its kernels one by one. The rules of capturing and of
sharing memory are those of "CUDA semantics" in torch's documentation.

Shapes: N items in a batch.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from zoofleet.worker.plans.engines.base import Engine, Forward
from zoofleet.worker.plans.regions import arranged
from zoofleet.worker.runtime.device.memory import CAPTURE_LOCK

__all__ = ["GRAPH_SIZES", "CudaCapture", "Graph", "GraphEngine", "Graphed"]

GRAPH_SIZES: Final = (1, 2, 4, 8, 16)
"""The batch sizes that get a graph. Larger batches run eagerly, since a graph keeps its activations' memory."""

_WARM_UPS: Final = 3
"""Runs before a capture, so that cuDNN and cuBLAS can choose their kernels and allocate their workspaces."""


@dataclass(frozen=True, slots=True)
class Graph:
    """A call that was captured as a CUDA graph.

    Attributes:
        replay: repeats the call, reading the same input tensors and writing to `outputs`.
        outputs: the call's return value. Its tensors hold valid values only after a replay.
        nbytes: the GPU memory that this graph reserves in addition to earlier graphs.
    """

    replay: Callable[[], object]
    outputs: Any
    nbytes: int


class CudaCapture:
    """Captures calls as CUDA graphs. The graphs share memory, so replaying one invalidates the others' outputs.

    Args:
        device: the device.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        # torch pools streams by priority, so this one cannot be the stream on which models are loaded.
        self._stream = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
        self._pool = torch.cuda.graph_pool_handle()

    def __call__(self, call: Callable[[], Any]) -> Graph:
        """Capture a call.

        Raises:
            RuntimeError: the call does something that cannot be captured, such as reading a tensor on the host.
        """
        graph = torch.cuda.CUDAGraph()
        with CAPTURE_LOCK, torch.cuda.device(self._device):
            self._stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(self._stream):  # restores the thread's stream even if the capture fails
                for _ in range(_WARM_UPS):
                    call()
                # Other threads keep loading models, which the default capture mode treats as an error.
                with torch.cuda.graph(graph, self._pool, self._stream, capture_error_mode="thread_local"):
                    before = torch.cuda.memory_reserved()
                    outputs = call()
            return Graph(graph.replay, outputs, torch.cuda.memory_reserved() - before)


class Graphed(nn.Module):
    """Runs a region with the smallest CUDA graph that fits the batch. Only one thread may call it.

    A graph is captured when its size is first needed.

    Args:
        region: takes and returns tensors (N, ...) in which only N varies, and computes each item independently.
        capture: captures a call as a graph.
    """

    def __init__(self, region: nn.Module, capture: Callable[[Callable[[], Any]], Graph]) -> None:
        super().__init__()
        self._region = region
        self._capture = capture
        self._graphs: dict[int, tuple[list[Tensor], Graph]] = {}

    @property
    def nbytes(self) -> int:
        """The bytes held by the graphs captured so far, including their input tensors."""
        return sum(graph.nbytes + sum(x.nbytes for x in inputs) for inputs, graph in self._graphs.values())

    @torch.inference_mode()
    def forward(self, *arguments: Any) -> Any:
        """Run the region. The outputs are copies, so later replays do not overwrite them."""
        given = pytree.tree_leaves(arguments)
        count = len(given[0])
        size = next((size for size in GRAPH_SIZES if size >= count), None)
        if size is None:
            return self._region(*arguments)
        if size not in self._graphs:
            static = arranged(pytree.tree_map_only(Tensor, lambda x: x.new_zeros(size, *x.shape[1:]), arguments))
            self._graphs[size] = pytree.tree_leaves(static), self._capture(lambda: self._region(*static))
        inputs, graph = self._graphs[size]
        for place, tensor in zip(inputs, given, strict=True):
            place[:count] = tensor
        graph.replay()
        return pytree.tree_map_only(Tensor, lambda x: x[:count].clone(), graph.outputs)


class GraphEngine(Engine):
    """Replays small batches of an eager region as CUDA graphs."""

    def load(self, module: Callable[[], nn.Module], package: Path, threads: int) -> Forward:
        """Return the region; each graph is captured when its size is first needed."""
        region = module()
        return Graphed(region, CudaCapture(next(region.parameters()).device))
