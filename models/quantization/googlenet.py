"""GoogLeNet with support for INT8 quantization."""

from __future__ import annotations

from typing import Any

from zoofleet.models._registry import register_model
from zoofleet.models._weight_sets import GoogLeNet_QuantizedWeights
from zoofleet.models._weights import WeightsEnum
from zoofleet.models.googlenet import GoogLeNet, GoogLeNet_Weights, drop_heads, following
from zoofleet.models.quantization._convert import quantized
from zoofleet.models.quantization._quantizable import QuantizableInception

__all__ = ["GoogLeNet_QuantizedWeights", "QuantizableGoogLeNet", "googlenet"]


class QuantizableGoogLeNet(QuantizableInception, GoogLeNet):
    """GoogLeNet with quantization stubs at its input and output.

    Args:
        **kwargs: options of `GoogLeNet` except `concat`, such as `num_classes`.
    """


@register_model(
    name="quantized_googlenet",
    weights=GoogLeNet_QuantizedWeights,
    unquantized=GoogLeNet_Weights,
    finish=(quantized("fbgemm"), drop_heads),
)
def googlenet(
    *,
    weights: WeightsEnum | None = None,
    aux_logits: bool | None = None,
    transform_input: bool | None = None,
    **kwargs: Any,
) -> QuantizableGoogLeNet:
    """Build GoogLeNet (13.0 M parameters, of which the auxiliary heads have 6.4 M), in float or in INT8.

    Args:
        aux_logits: whether the model has auxiliary heads, which are untrained in the published weights; None includes
            them only if `weights` is None.
        transform_input: rescale images from ImageNet's mean and standard deviation to -1..1; None enables this for the
            published weights, which need it.
        **kwargs: options of `GoogLeNet`: `num_classes`, `init_weights`, `dropout` and `dropout_aux`.
    """
    # The published float and INT8 checkpoints both contain the auxiliary heads, so build them whenever weights are
    # loaded. `drop_heads` removes them afterward unless the caller asked for them.
    heads = weights is not None or aux_logits is not False
    return QuantizableGoogLeNet(aux_logits=heads, **(kwargs | following(weights, transform_input)))
