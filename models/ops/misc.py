"""Layers that several architectures share.

Shape notation: N = images, C = channels, H and W = height and width of a feature map.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from zoofleet.models._layers import MLP, Conv2dNormActivation, Conv3dNormActivation, Permute, SqueezeExcitation

__all__ = [
    "MLP",
    "Conv2dNormActivation",
    "Conv3dNormActivation",
    "FrozenBatchNorm2d",
    "Permute",
    "SqueezeExcitation",
]


class FrozenBatchNorm2d(nn.Module):
    """Batch normalization whose statistics and affine parameters are fixed buffers, even in training.

    Args:
        num_features: number of channels C.
        eps: added to the variance to avoid division by zero.
    """

    weight: Tensor
    bias: Tensor
    running_mean: Tensor
    running_var: Tensor

    def __init__(self, num_features: int, eps: float = 1e-5) -> None:
        super().__init__()
        self.eps = eps
        self.register_buffer("weight", torch.ones(num_features))
        self.register_buffer("bias", torch.zeros(num_features))
        self.register_buffer("running_mean", torch.zeros(num_features))
        self.register_buffer("running_var", torch.ones(num_features))

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any) -> None:
        # Drop `num_batches_tracked`, which checkpoints trained with nn.BatchNorm2d have and this layer does not.
        state_dict.pop(f"{prefix}num_batches_tracked", None)
        super()._load_from_state_dict(state_dict, prefix, *args)

    def forward(self, x: Tensor) -> Tensor:
        """Normalize feature maps (N, C, H, W), floating, to the same shape and dtype."""
        scale = self.weight * (self.running_var + self.eps).rsqrt()  # (C,)
        shift = self.bias - self.running_mean * scale  # (C,)
        return x * scale[:, None, None] + shift[:, None, None]

    def extra_repr(self) -> str:
        """Return the number of channels and `eps` for the module's `repr`."""
        return f"{len(self.weight)}, eps={self.eps}"
