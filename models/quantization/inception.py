"""Inception v3 with support for INT8 quantization."""

from __future__ import annotations

from typing import Any

from zoofleet.models._registry import register_model
from zoofleet.models._weight_sets import Inception_V3_QuantizedWeights
from zoofleet.models._weights import WeightsEnum
from zoofleet.models.googlenet import following
from zoofleet.models.inception import Inception3, Inception_V3_Weights, drop_head
from zoofleet.models.quantization._convert import quantized
from zoofleet.models.quantization._quantizable import QuantizableInception

__all__ = ["Inception_V3_QuantizedWeights", "QuantizableInception3", "inception_v3"]


class QuantizableInception3(QuantizableInception, Inception3):
    """Inception v3 with quantization stubs at its input and output.

    Args:
        **kwargs: options of `Inception3` except `concat`, such as `num_classes`.
    """


@register_model(
    name="quantized_inception_v3",
    weights=Inception_V3_QuantizedWeights,
    unquantized=Inception_V3_Weights,
    finish=(quantized("fbgemm"), drop_head),
)
def inception_v3(
    *,
    weights: WeightsEnum | None = None,
    quantize: bool = False,
    aux_logits: bool | None = None,
    transform_input: bool | None = None,
    **kwargs: Any,
) -> QuantizableInception3:
    """Build Inception v3 (27.2 M parameters, of which the auxiliary head has 3.3 M), in float or in INT8.

    Args:
        aux_logits: whether the model has the auxiliary head, which the INT8 weights lack; None includes it only if
            `weights` is None.
        transform_input: rescale images from ImageNet's mean and standard deviation to -1..1; None enables this for the
            published weights, which need it.
        **kwargs: options of `Inception3`: `num_classes`, `init_weights` and `dropout`.

    Raises:
        InvalidWeightsError: `aux_logits=True` is combined with INT8 weights.
    """
    # Decide whether to build the auxiliary head. Without weights, build it unless `aux_logits` is False. The published
    # float checkpoint contains it, so loading that always needs it. The INT8 checkpoint does not, so with that, build
    # it only if the caller asks for it.
    heads = aux_logits is not False if weights is None else not quantize or bool(aux_logits)
    return QuantizableInception3(aux_logits=heads, **(kwargs | following(weights, transform_input)))
