"""Makes a classifier return the input of its last layer along with its logits.

Hooks leave the state dict as it is, are copied with the module and are traced by exporters, so every plan has both
outputs.

Shapes: N items in a batch, C categories, D numbers in an embedding.
"""

from __future__ import annotations

import threading
from typing import Any, Final

from torch import Tensor, nn
from torch.ao.nn import quantized

__all__ = ["expose_embedding"]

_LAYERS: Final = (nn.Linear, nn.Conv2d, nn.Conv3d, quantized.Linear)

_pending: Final = threading.local()
"""The last layer's input, until the forward pass ends. Several threads may run one model at once."""


def expose_embedding(classifier: nn.Module) -> nn.Module:
    """Change a classifier in place to return logits (N, C) and embeddings (N, D), and return it. Idempotent."""
    if not hasattr(classifier, "returns_embedding"):
        *_, last = (module for module in classifier.modules() if isinstance(module, _LAYERS))
        last.register_forward_pre_hook(_keep)
        classifier.register_forward_hook(_attach)
        vars(classifier)["returns_embedding"] = True
    return classifier


def _keep(_layer: nn.Module, arguments: tuple[Any, ...]) -> None:
    (_pending.features,) = arguments


def _attach(_classifier: nn.Module, _arguments: tuple[Any, ...], logits: Tensor) -> tuple[Tensor, Tensor]:
    features: Tensor = vars(_pending).pop("features")
    if features.is_quantized:
        features = features.dequantize()
    # SqueezeNet and S3D end in a 1 x 1 convolution, whose outputs they average over all positions.
    return logits, features if features.ndim == 2 else features.mean(tuple(range(2, features.ndim)))
