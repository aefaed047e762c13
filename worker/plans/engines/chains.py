"""Runs consecutive layers of a mobile network in one call of the kernels, as the stages of an ONNX graph run.

Such layers are so cheap that calling each from Python would take a fifth of the time. Tensors are float32
(N, C, H, W) on the CPU, without gradients. Several threads may call a module at once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import numpy as np
import torch
from torch import Tensor, nn

from zoofleet._conv_abi import Activation
from zoofleet.models import mobilenetv2, mobilenetv3
from zoofleet.models.detection.ssdlite import SSDLiteBackbone, SSDLiteHead
from zoofleet.models.ops import SqueezeExcitation, _library
from zoofleet.worker.runtime.onnx.kernels.fusion import fused
from zoofleet.worker.runtime.onnx.kernels.library import Geometry, Library
from zoofleet.worker.runtime.onnx.kernels.operators import Convolution, Elementwise, GlobalMean, Operator
from zoofleet.worker.runtime.onnx.kernels.stage import Stage, Workspace

__all__ = ["Chain", "ChainedBackbone", "ChainedHead", "Workspace", "fits_chain"]

_INVERTED_RESIDUALS: Final = (mobilenetv2.InvertedResidual, mobilenetv3.InvertedResidual)

_ACTIVATIONS: Final[Mapping[type[nn.Module], partial[Elementwise]]] = {
    nn.ReLU: partial(Elementwise, low=0.0),
    nn.ReLU6: partial(Elementwise, low=0.0, high=6.0),
    nn.Hardswish: partial(Elementwise, activation=Activation.HARDSWISH),
    nn.Hardsigmoid: partial(Elementwise, factor=1 / 6, term=0.5, low=0.0, high=1.0),
}


def fits_chain(module: nn.Module, is_supported: Callable[[nn.Module], bool]) -> bool:
    """Return whether a chain can run a module, given the test for convolutions that the kernels support."""
    if type(module) in (SqueezeExcitation, *_INVERTED_RESIDUALS) or type(module).forward is nn.Sequential.forward:
        return all(fits_chain(layer, is_supported) for layer in _layers_of(module))
    return type(module) in (nn.Identity, *_ACTIVATIONS) or is_supported(module)


def _layers_of(block: nn.Module) -> list[nn.Module]:
    """Return a block's layers in order; for a `SqueezeExcitation`, those that turn its means into factors."""
    if isinstance(block, SqueezeExcitation):
        return [block.fc1, block.activation, block.fc2, block.scale_activation]
    return list(block if isinstance(block, nn.Sequential) else block.children())  # `children` skips repeated layers


class _Staged(nn.Module):
    """Runs a graph. `workspace` has the tensors between its layers, and is shared by the graphs of a region."""

    def __init__(self, graph: _Graph, outputs: Sequence[str], workspace: Workspace) -> None:
        super().__init__()
        for operator in graph.operators:
            if isinstance(operator, Convolution):  # as buffers, the weights count toward the plan's memory
                self.register_buffer(operator.output, torch.from_numpy(operator.weights.values))
        operators = fused(graph.operators, set(outputs))
        self._stage = Stage(Library(_library.cpu._name), operators, graph.channels, outputs, guards={})
        self._workspace = workspace

    def _run(self, inputs: Sequence[Tensor]) -> list[np.ndarray]:
        """Return the outputs as new arrays (N, H, W, C), given the inputs in the order of their first use."""
        arrays = [each.numpy(force=True).transpose(0, 2, 3, 1) for each in inputs]
        return self._stage.run(self._workspace, arrays, None, threads=torch.get_num_threads())


class Chain(_Staged):
    """Replaces a module that `fits_chain` accepts, and that has a convolution and no hooks."""

    def __init__(self, module: nn.Module, workspace: Workspace) -> None:
        graph = _Graph()
        super().__init__(graph, [graph.add(module, graph.input_of(module))], workspace)

    def forward(self, images: Tensor) -> Tensor:
        """Return the module's output, channels-last."""
        return _as_tensor(*self._run([images]))


class ChainedBackbone(_Staged):
    """Replaces SSDLite's backbone."""

    def __init__(self, backbone: SSDLiteBackbone, workspace: Workspace) -> None:
        graph = _Graph()
        maps = [graph.input_of(backbone)]
        for block in (*backbone.features, *backbone.extra):
            maps.append(graph.add(block, maps[-1]))
        super().__init__(graph, maps[1:], workspace)

    def forward(self, images: Tensor) -> dict[str, Tensor]:
        """Return the feature maps by their numbers, channels-last."""
        return {str(number): _as_tensor(each) for number, each in enumerate(self._run([images]))}


class ChainedHead(_Staged):
    """Replaces SSDLite's head."""

    def __init__(self, head: SSDLiteHead, workspace: Workspace) -> None:
        graph, outputs = _Graph(), []
        for blocks in zip(head.classification_head.module_list, head.regression_head.module_list, strict=True):
            source = graph.input_of(blocks[0])
            outputs += [graph.add(block, source) for block in blocks]
        super().__init__(graph, outputs, workspace)
        self._class_count = head.classification_head.num_columns

    def forward(self, maps: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Return class logits (N, anchors, classes) and box deltas (N, anchors, 4)."""
        outputs = self._run(maps)
        return _by_anchor(outputs[::2], self._class_count), _by_anchor(outputs[1::2], 4)


def _as_tensor(array: np.ndarray) -> Tensor:
    return torch.from_numpy(array.transpose(0, 3, 1, 2))


def _by_anchor(arrays: Sequence[np.ndarray], columns: int) -> Tensor:
    return torch.from_numpy(np.concatenate([each.reshape(len(each), -1, columns) for each in arrays], axis=1))


class _Graph:
    """Converts modules to operators. Its methods take and return the names of tensors."""

    def __init__(self) -> None:
        self.operators: list[Operator] = []
        self.channels: dict[str, int] = {}
        self._library = Library(_library.cpu._name)

    def input_of(self, module: nn.Module) -> str:
        name = self._next_name
        self.channels[name] = next(each.in_channels for each in module.modules() if isinstance(each, nn.Conv2d))
        return name

    def add(self, layer: nn.Module, source: str) -> str:
        if isinstance(layer, nn.Conv2d):
            return self._add_convolution(layer, source)
        if type(layer) in _ACTIVATIONS:
            return self._append(_ACTIVATIONS[type(layer)](source, self._next_name))
        if isinstance(layer, SqueezeExcitation):
            means = self._append(GlobalMean((source,), self._next_name))
            gate = self._add_layers(layer, means)
            return self._append(Elementwise(source, self._next_name, factor=gate, may_broadcast=True))
        output = self._add_layers(layer, source)
        if isinstance(layer, _INVERTED_RESIDUALS) and layer.use_shortcut:
            return self._append(Elementwise(output, self._next_name, term=source))
        return output

    def _add_layers(self, block: nn.Module, source: str) -> str:
        for layer in _layers_of(block):
            source = self.add(layer, source)
        return source

    def _add_convolution(self, conv: nn.Conv2d, source: str) -> str:
        options = (conv.kernel_size, conv.stride, conv.padding, conv.dilation)
        size, stride, padding, dilation = (int(pair[0]) for pair in options)
        geometry = Geometry(conv.in_channels, conv.out_channels, size, stride, padding, dilation, conv.groups)
        bias = np.zeros(conv.out_channels, np.float32) if conv.bias is None else conv.bias.numpy(force=True)
        weights = self._library.pack(geometry, conv.weight.numpy(force=True), bias)
        return self._append(Convolution((source,), self._next_name, weights), conv.out_channels)

    @property
    def _next_name(self) -> str:
        return f"tensor{len(self.channels)}"

    def _append(self, operator: Operator, channels: int | None = None) -> str:
        self.operators.append(operator)
        self.channels[operator.output] = channels or self.channels[operator.inputs[0]]
        return operator.output
