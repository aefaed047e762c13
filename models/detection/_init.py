"""Weight initialization for the layers that detectors add to a backbone."""

from __future__ import annotations

import math

from torch import nn

__all__ = ["normal_init", "rare_object_init", "xavier_init"]


def normal_init(module: nn.Module, std: float = 0.01) -> None:
    """Initialize the weights of all convolutions in a module from a normal distribution, and zero their biases.

    Args:
        module: the module; its other layers are left alone.
        std: the distribution's standard deviation; its mean is 0.
    """
    for layer in module.modules():
        if isinstance(layer, nn.Conv2d):
            nn.init.normal_(layer.weight, std=std)
            if layer.bias is not None:
                nn.init.zeros_(layer.bias)


def xavier_init(module: nn.Module) -> None:
    """Initialize all convolutions in a module with Xavier (Glorot) uniform weights and zero biases.

    Args:
        module: the module; its other layers are left alone.
    """
    for layer in module.modules():
        if isinstance(layer, nn.Conv2d):
            nn.init.xavier_uniform_(layer.weight)
            if layer.bias is not None:
                nn.init.zeros_(layer.bias)


def rare_object_init(logits: nn.Conv2d, prior_probability: float) -> None:
    """Initialize a classification layer with `normal_init`, and set its bias to predict a low object probability.

    Otherwise, the loss of the many background anchors would dominate early training. Source: Lin et al., Focal Loss,
    arXiv:1708.02002, section 3.3.

    Args:
        logits: the layer.
        prior_probability: the object probability that the untrained layer predicts, in (0, 1).
    """
    normal_init(logits)
    nn.init.constant_(logits.bias, -math.log((1 - prior_probability) / prior_probability))  # type: ignore[arg-type]
