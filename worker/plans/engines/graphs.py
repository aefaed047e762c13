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

from zoofleet.worker.plans.engines.base import Engine, Run
from zoofleet.worker.plans.regions import arranged
from zoofleet.worker.runtime.device.memory import CAPTURE_LOCK

__all__ = ["GRAPH_SIZES", "CudaCapture", "Graph", "GraphEngine", "Graphed"]

GRAPH_SIZES: Final = (1, 2, 4, 8, 16)
"""The batch sizes that get a graph. Larger batches run eagerly, since a graph keeps its activations' memory."""

_WARM_UPS: Final = 3
"""Runs before a capture, in which cuDNN and cuBLAS choose their kernels and take their workspaces."""


@dataclass(frozen=True, slots=True)
class Graph:
    """A call that was captured.

    Attributes:
        replay: does the same again, from the memory of the call's inputs to that of `outputs`.
        outputs: what the call returned. Its tensors have values only after a replay.
        nbytes: the memory that it keeps beyond what earlier graphs do.
    """

    replay: Callable[[], object]
    outputs: Any
    nbytes: int


class CudaCapture:
    """Captures calls on a CUDA device. Their graphs share memory: a replay spoils the outputs of the others.

    Args:
        device: the device.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]  # none that loads models
        self._pool = torch.cuda.graph_pool_handle()

    def __call__(self, call: Callable[[], Any]) -> Graph:
        """Capture a call.

        Raises:
            RuntimeError: it does what no graph can, such as reading a tensor on the host.
        """
        graph = torch.cuda.CUDAGraph()
        with CAPTURE_LOCK, torch.cuda.device(self._device):
            self._stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(self._stream):  # which gives the thread its stream back where a capture fails, too
                for _ in range(_WARM_UPS):
                    call()
                # Other threads go on loading models, which the default mode takes for an error.
                with torch.cuda.graph(graph, self._pool, self._stream, capture_error_mode="thread_local"):
                    before = torch.cuda.memory_reserved()
                    outputs = call()
            return Graph(graph.replay, outputs, torch.cuda.memory_reserved() - before)


class Graphed(nn.Module):
    """Runs a region by the graph of the smallest size that holds the batch. Only one thread may call it.

    A graph is captured when its size is first needed.

    Args:
        region: takes and returns tensors (N, ...) of which only N varies, and computes each item by itself.
        capture: makes a graph of a call.
    """

    def __init__(self, region: nn.Module, capture: Callable[[Callable[[], Any]], Graph]) -> None:
        super().__init__()
        self._region = region
        self._capture = capture
        self._graphs: dict[int, tuple[list[Tensor], Graph]] = {}

    @property
    def nbytes(self) -> int:
        """The memory that the graphs so far keep, with their inputs."""
        return sum(graph.nbytes + sum(x.nbytes for x in inputs) for inputs, graph in self._graphs.values())

    @torch.inference_mode()
    def forward(self, *arguments: Any) -> Any:
        """Return what the region does, in memory of its own."""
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

    def load(self, module: Callable[[], nn.Module], package: Path, threads: int) -> Run:
        """Return the region; each graph is captured when its size is first needed."""
        region = module()
        return Graphed(region, CudaCapture(next(region.parameters()).device))
