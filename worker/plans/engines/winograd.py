"""Eager torch, with dense 3x3 and 1x1 convolutions replaced by the kernel of `csrc/winograd.cpp`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeGuard

from torch import Tensor, nn

from zoofleet.models.ops._winograd import pack_weights, winograd_conv2d
from zoofleet.worker.plans.engines.base import Engine, Run

__all__ = ["WinogradEngine"]

_MIN_CHANNELS: Final = 16
"""With fewer input or output channels, the transforms cost more than the multiplications that they save."""

_MAX_DILATION: Final = 4
"""A larger dilation splits a feature map into grids so small that most of each tile is padding."""


class WinogradEngine(Engine):
    """Replaces each convolution that the kernel supports; torch runs the others."""

    def applies(self, module: nn.Module) -> bool:
        """Return whether the region has such a convolution."""
        return any(map(_is_supported, module.modules()))

    def load(self, module: Callable[[], nn.Module], package: Path, threads: int) -> Run:
        """Return the region with its convolutions replaced."""
        holder = nn.Sequential(module())  # the region may itself be a convolution
        for parent in list(holder.modules()):
            # Unlike `named_children`, this lists a shared child at each of its places.
            names = [name for name, _ in parent.named_modules(remove_duplicate=False) if name and "." not in name]
            for index, name in enumerate(names):
                conv = parent.get_submodule(name)
                if _is_supported(conv):
                    relu = _take_relu(parent, names[index + 1 :])
                    setattr(parent, name, _Convolution(conv, relu=relu))
        return holder[0]


class _Convolution(nn.Module):
    packed: Tensor

    def __init__(self, conv: nn.Conv2d, *, relu: bool) -> None:
        super().__init__()
        self.register_buffer("packed", pack_weights(conv.weight, conv.bias))
        self._arguments = (conv.out_channels, conv.kernel_size[0], max(*conv.dilation, *conv.stride), relu)

    def forward(self, images: Tensor) -> Tensor:
        return winograd_conv2d(images, self.packed, *self._arguments)


def _is_supported(module: nn.Module) -> TypeGuard[nn.Conv2d]:
    if type(module) is not nn.Conv2d or module.groups != 1 or module.padding_mode != "zeros":
        return False
    if min(module.in_channels, module.out_channels) < _MIN_CHANNELS:
        return False
    if module.kernel_size == (1, 1):
        return (module.padding, module.dilation) == ((0, 0), (1, 1)) and module.stride[0] == module.stride[1]
    is_same = (module.kernel_size, module.stride, module.padding) == ((3, 3), (1, 1), module.dilation)
    return is_same and module.dilation[0] == module.dilation[1] <= _MAX_DILATION


def _take_relu(parent: nn.Module, following: list[str]) -> bool:
    """Remove the ReLU that follows a convolution, and return whether there was one.

    Only a plain sequence proves that nothing else reads the convolution's output.
    """
    if type(parent).forward is not nn.Sequential.forward:
        return False
    for name in following:
        child = parent.get_submodule(name)
        if type(child) is nn.ReLU:
            setattr(parent, name, nn.Identity())
            return True
        if not isinstance(child, nn.Identity):  # a folded batch norm
            break
    return False
