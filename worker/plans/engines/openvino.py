"""OpenVINO on a CPU with bfloat16. It compiles a region's ONNX export at load time, which takes seconds."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from torch import nn
from torch.utils import _pytree as pytree

from zoofleet.worker.plans.engines.base import Forward
from zoofleet.worker.plans.engines.onnx_runtime import MODEL_FILE, OnnxEngine, exported_forward
from zoofleet.worker.runtime.device.openvino_cpu import CompiledGraph

__all__ = ["OpenVinoEngine"]


class OpenVinoEngine(OnnxEngine):
    """Runs the package of `OnnxEngine` in bfloat16."""

    def load(self, module: Callable[[], nn.Module], package: Path, threads: int) -> Forward:
        """Compile the graph."""
        return exported_forward(
            package,
            lambda width: CompiledGraph(package / MODEL_FILE, width, streams=threads if width == 1 else 1),
            lambda graph, given: graph.run([x.contiguous().numpy() for x in pytree.tree_leaves(given)]),
        )
