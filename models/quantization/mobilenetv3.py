"""MobileNetV3-Large with support for INT8 quantization.

In shapes, N is the number of images, C the number of channels, and H and W are the height and width of an image or
feature map. H' and W' are the sizes of the output.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.ao.nn.quantized import FloatFunctional

from zoofleet.models._layers import Layer, SqueezeExcitation
from zoofleet.models._registry import register_model
from zoofleet.models._weight_sets import MobileNet_V3_Large_QuantizedWeights
from zoofleet.models.mobilenetv3 import (
    InvertedResidual,
    InvertedResidualConfig,
    MobileNet_V3_Large_Weights,
    MobileNetV3,
    large_config,
)
from zoofleet.models.quantization._convert import quantized
from zoofleet.models.quantization._quantizable import Quantizable

__all__ = ["MobileNet_V3_Large_QuantizedWeights", "QuantizableMobileNetV3", "mobilenet_v3_large"]


class QuantizableSqueezeExcitation(SqueezeExcitation):
    """Squeeze-and-excitation with a quantizable multiplication."""

    fused = (("fc1", "activation"),)

    def __init__(self, input_channels: int, squeeze_channels: int) -> None:
        super().__init__(input_channels, squeeze_channels, scale_activation=nn.Hardsigmoid)
        self.skip_mul = FloatFunctional()
        self.register_load_state_dict_pre_hook(_complete_older_gate)  # type: ignore[no-untyped-call]

    def forward(self, x: Tensor) -> Tensor:
        """Scale each channel of (N, C, H, W) by its gate value, with a multiplication that supports INT8."""
        return self.skip_mul.mul(self.gate(x), x)


def _complete_older_gate(module: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    """Fill in missing `scale_activation.*` keys with the module's current values before it loads a state dict.

    These keys hold the quantization state of the hard sigmoid. Checkpoints from quantization-aware training with older
    PyTorch versions lack some of them, and would otherwise fail to load.
    """
    for key, value in module.state_dict(prefix=prefix).items():
        if key.startswith(f"{prefix}scale_activation."):
            state.setdefault(key, value)


class QuantizableInvertedResidual(InvertedResidual):
    """An inverted residual block with a quantizable addition."""

    def __init__(self, cnf: InvertedResidualConfig, norm_layer: Layer) -> None:
        super().__init__(cnf, norm_layer, QuantizableSqueezeExcitation)
        self.skip_add = FloatFunctional()

    def forward(self, x: Tensor) -> Tensor:
        """Apply the block to (N, input channels, H, W), with a residual addition that supports INT8."""
        y: Tensor = self.block(x)
        return self.skip_add.add(x, y) if self.use_shortcut else y


class QuantizableMobileNetV3(Quantizable, MobileNetV3):
    """MobileNetV3 with quantization stubs at its input and output.

    Args:
        *args: passed to `MobileNetV3`.
        **kwargs: options of `MobileNetV3`: `num_classes`, `block`, `norm_layer` and `dropout`.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, block=QuantizableInvertedResidual, **kwargs)


@register_model(
    name="quantized_mobilenet_v3_large",
    weights=MobileNet_V3_Large_QuantizedWeights,
    unquantized=MobileNet_V3_Large_Weights,
    finish=(quantized("qnnpack", trained_rounding=True),),
)
def mobilenet_v3_large(
    *,
    width_mult: float = 1.0,
    dilated: bool = False,
    reduced_tail: bool = False,
    **kwargs: Any,
) -> QuantizableMobileNetV3:
    """Build MobileNetV3-Large (5.5 M parameters), as a quantizable float model or in INT8.

    Args:
        quantize: convert to INT8. The scales come from quantization-aware training, so with random weights they are all
            1, as in torchvision. Use `convert` to calibrate them on images.
        width_mult: multiplier for all channel counts. The published weights require 1.
        dilated: use dilation instead of a stride in the last stage. The same weights work either way.
        reduced_tail: halve the channels of the last stage. Incompatible with the published weights.
        **kwargs: options of `QuantizableMobileNetV3`: `num_classes`, `norm_layer` and `dropout`.
    """
    configs, last_channel = large_config(width_mult=width_mult, dilated=dilated, reduced_tail=reduced_tail)
    return QuantizableMobileNetV3(configs, last_channel, **kwargs)
