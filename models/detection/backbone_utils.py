"""Builds detector backbones from classifiers: adds a feature pyramid (FPN) and freezes the early stages.

Shape notation: N = images, C = channels, H and W = height and width in pixels, Hi and Wi = height and width of feature
map i.
"""

from __future__ import annotations

import functools
import inspect
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn

from zoofleet.errors import InvalidArgumentError
from zoofleet.models._legacy import by_name, resolve
from zoofleet.models._registry import get_model, get_model_builder, get_model_weights
from zoofleet.models._utils import IntermediateLayerGetter
from zoofleet.models._weights import WeightsEnum
from zoofleet.models.mobilenetv2 import MobileNetV2
from zoofleet.models.mobilenetv3 import MobileNetV3, mobilenet_v3_large
from zoofleet.models.ops import ExtraFPNBlock, FeaturePyramidNetwork, FrozenBatchNorm2d, LastLevelMaxPool
from zoofleet.models.resnet import ResNet, resnet50

__all__ = [
    "BackboneWithFPN",
    "drop_norm_eps",
    "freeze_first",
    "freeze_mobilenet",
    "mobilenet_backbone",
    "mobilenet_fpn",
    "mobilenet_v3_large_fpn",
    "num_trainable_layers",
    "resnet50_fpn",
    "resnet_fpn",
    "resnet_fpn_backbone",
]

NormLayer = Callable[..., nn.Module]


class BackboneWithFPN(nn.Module):
    """A backbone with a feature pyramid (FPN) on the outputs of some of its child modules.

    Args:
        backbone: the network; its children are shared, not copied.
        return_layers: maps the name of each child that feeds the pyramid to the name of its feature map, finest first.
        in_channels_list: output channels of those children.
        out_channels: channels of every map of the pyramid.
        extra_blocks: adds coarser levels to the pyramid; None for `LastLevelMaxPool`.
        norm_layer: normalization layer factory for the pyramid, called with the number of channels; None for no
            normalization.
    """

    def __init__(
        self,
        backbone: nn.Module,
        return_layers: Mapping[str, str],
        in_channels_list: Sequence[int],
        out_channels: int,
        extra_blocks: ExtraFPNBlock | None = None,
        norm_layer: NormLayer | None = None,
    ) -> None:
        super().__init__()
        self.body = IntermediateLayerGetter(backbone, return_layers)
        self.fpn = FeaturePyramidNetwork(in_channels_list, out_channels, extra_blocks or LastLevelMaxPool(), norm_layer)
        self.out_channels = out_channels

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        """Turn images (N, 3, H, W) into a dict of feature maps with `out_channels` channels each, the finest first."""
        maps: dict[str, Tensor] = self.fpn(self.body(x))
        return maps


def resnet_fpn(
    resnet: ResNet,
    trainable_layers: int,
    *,
    returned_layers: Sequence[int] = (1, 2, 3, 4),
    extra_blocks: ExtraFPNBlock | None = None,
    norm_layer: NormLayer | None = None,
) -> BackboneWithFPN:
    """Build a feature pyramid over the stages of a ResNet: maps `0`, `1`, `2` and `3` at strides 4, 8, 16 and 32.

    Args:
        resnet: the network. Its layers are reused, and the early ones are frozen in place.
        trainable_layers: number of trainable stages, counted from the last; 0 to 5, where 5 includes the stem.
        returned_layers: the stages, 1 to 4, that feed the pyramid. The output maps are always numbered from 0.
        extra_blocks: adds coarser levels to the pyramid; None for `LastLevelMaxPool`.
        norm_layer: normalization layer factory for the pyramid, called with the number of channels; None for no
            normalization.

    Raises:
        InvalidArgumentError: `trainable_layers` or `returned_layers` is out of range.
    """
    _check_parts(trainable_layers, 5)
    if not returned_layers or not set(returned_layers) <= {1, 2, 3, 4}:
        raise InvalidArgumentError(f"returned_layers must be a subset of the stages 1 to 4, got {returned_layers!r}")
    trained = ["layer4", "layer3", "layer2", "layer1", "conv1"][:trainable_layers]
    if trainable_layers == 5:
        trained.append("bn1")
    for name, child in resnet.named_children():
        if name not in trained:
            child.requires_grad_(False)
    return BackboneWithFPN(
        resnet,
        return_layers={f"layer{stage}": str(i) for i, stage in enumerate(returned_layers)},
        in_channels_list=[resnet.fc.in_features // 2 ** (4 - stage) for stage in returned_layers],
        out_channels=256,
        extra_blocks=extra_blocks,
        norm_layer=norm_layer,
    )


def mobilenet_fpn(
    features: nn.Sequential,
    trainable_layers: int,
    *,
    returned_layers: Sequence[int] | None = None,
    extra_blocks: ExtraFPNBlock | None = None,
    norm_layer: NormLayer | None = None,
) -> BackboneWithFPN:
    """Build a feature pyramid on some stages of a MobileNet.

    Stages start at the first layer, at each strided layer and at the last layer.

    Args:
        features: the network's layers. They are reused, and the early ones are frozen in place.
        trainable_layers: number of trainable stages, counted from the last.
        returned_layers: the stages, counted from 0, whose first layers feed the pyramid; None for the last two.
        extra_blocks: adds coarser levels to the pyramid; None for `LastLevelMaxPool`.
        norm_layer: normalization layer factory for the pyramid, called with the number of channels; None for no
            normalization.

    Raises:
        InvalidArgumentError: `trainable_layers` or `returned_layers` is out of range.
    """
    layers = list(features)
    parts = freeze_mobilenet(layers, trainable_layers)
    returned = [len(parts) - 2, len(parts) - 1] if returned_layers is None else returned_layers
    if not returned or not set(returned) <= set(range(len(parts))):
        raise InvalidArgumentError(
            f"returned_layers must be a subset of the parts 0 to {len(parts) - 1}, got {returned!r}"
        )
    return BackboneWithFPN(
        features,
        return_layers={str(parts[part]): str(i) for i, part in enumerate(returned)},
        in_channels_list=[layers[parts[part]].out_channels for part in returned],  # type: ignore[misc]
        out_channels=256,
        extra_blocks=extra_blocks,
        norm_layer=norm_layer,
    )


def _check_parts(trainable_layers: int, most: int) -> None:
    if trainable_layers not in range(most + 1):
        raise InvalidArgumentError(f"trainable_layers must be in [0, {most}], got {trainable_layers!r}")


def _network(name: str, classes: tuple[type[nn.Module], ...], **options: Any) -> Any:
    """Build the registered model `name` for use as a backbone, after checking that it is of a supported family.

    Raise InvalidArgumentError unless its builder is in the same module as one of `classes`, as `resnet50` is for
    `ResNet`.
    """
    if get_model_builder(name).__module__ not in {cls.__module__ for cls in classes}:
        wanted = " or ".join(cls.__name__ for cls in classes)
        raise InvalidArgumentError(f"backbone_name must name a builder of {wanted}, got {name!r}")
    return get_model(name, **options)


def _with_old_arguments(fn: Callable[..., nn.Module]) -> Callable[..., Any]:
    """Decorate a keyword-only backbone builder so that it also accepts deprecated torchvision-style calls.

    These pass arguments by position, or `pretrained=True` instead of `weights`. Both emit a warning.
    """
    names = list(inspect.signature(fn).parameters)

    @functools.wraps(fn)
    def build(*args: Any, **kwargs: Any) -> nn.Module:
        kwargs |= by_name(fn.__name__, names, args, kwargs)
        if "backbone_name" in kwargs:
            resolve(kwargs, "weights", "pretrained", get_model_weights(kwargs["backbone_name"]))
        return fn(**kwargs)

    return build


@_with_old_arguments
def resnet_fpn_backbone(
    *,
    backbone_name: str,
    weights: WeightsEnum | None,
    norm_layer: NormLayer = FrozenBatchNorm2d,
    trainable_layers: int = 3,
    returned_layers: Sequence[int] | None = None,
    extra_blocks: ExtraFPNBlock | None = None,
) -> BackboneWithFPN:
    """Build a ResNet with a feature pyramid over its stages, for a detector.

    Args:
        backbone_name: name of a ResNet's builder, such as `resnet50`.
        weights: weights of the ResNet, as a member of its weights enum, its name, or None for random initialization.
        norm_layer: normalization layer factory for the ResNet, called with the number of channels.
        trainable_layers: number of trainable stages, counted from the last; 0 to 5, where 5 includes the stem.
        returned_layers: the stages, 1 to 4, that feed the pyramid; None for all.
        extra_blocks: adds coarser levels to the pyramid; None for `LastLevelMaxPool`.

    Raises:
        InvalidArgumentError: `backbone_name` is not a ResNet, or `trainable_layers` or `returned_layers` is out of
            range.
        UnknownModelError: there is no builder of that name.
        UnknownWeightsError: there are no weights of that name.
    """
    network = _network(backbone_name, (ResNet,), weights=weights, norm_layer=norm_layer)
    stages = (1, 2, 3, 4) if returned_layers is None else returned_layers
    return resnet_fpn(network, trainable_layers, returned_layers=stages, extra_blocks=extra_blocks)


@_with_old_arguments
def mobilenet_backbone(
    *,
    backbone_name: str,
    weights: WeightsEnum | None,
    fpn: bool,
    norm_layer: NormLayer = FrozenBatchNorm2d,
    trainable_layers: int = 2,
    returned_layers: Sequence[int] | None = None,
    extra_blocks: ExtraFPNBlock | None = None,
) -> nn.Module:
    """Build a MobileNet as a detector's backbone.

    Stages start at the first layer, at each strided layer and at the last layer.

    Args:
        backbone_name: name of a MobileNet's builder, such as `mobilenet_v3_large`.
        weights: weights of the MobileNet, as a member of its weights enum, its name, or None for random initialization.
        fpn: whether to add a feature pyramid. If False, the backbone returns one map with 256 channels.
        norm_layer: normalization layer factory for the MobileNet, called with the number of channels.
        trainable_layers: number of trainable stages, counted from the last.
        returned_layers: the stages, counted from 0, whose first layers feed the pyramid; None for the last two.
        extra_blocks: adds coarser levels to the pyramid; None for `LastLevelMaxPool`.

    Raises:
        InvalidArgumentError: `backbone_name` is not a MobileNet, or `trainable_layers` or `returned_layers` is out of
            range.
        UnknownModelError: there is no builder of that name.
        UnknownWeightsError: there are no weights of that name.
    """
    network = _network(backbone_name, (MobileNetV2, MobileNetV3), weights=weights, norm_layer=norm_layer)
    if fpn:
        return mobilenet_fpn(
            network.features, trainable_layers, returned_layers=returned_layers, extra_blocks=extra_blocks
        )
    freeze_mobilenet(list(network.features), trainable_layers)
    backbone = nn.Sequential(network.features, nn.Conv2d(network.features[-1].out_channels, 256, 1))
    backbone.out_channels = 256  # type: ignore[assignment]
    return backbone


def resnet50_fpn(
    weights: WeightsEnum | None,
    weights_backbone: WeightsEnum | None,
    trainable_layers: int | None,
    *,
    progress: bool,
    freeze_norms: bool = True,
    returned_layers: Sequence[int] = (1, 2, 3, 4),
    extra_blocks: Callable[[], ExtraFPNBlock] = LastLevelMaxPool,
    norm_layer: NormLayer | None = None,
) -> BackboneWithFPN:
    """Build the ResNet-50 FPN backbone for a detector builder.

    Args:
        weights: the detector's weights, or None. They are loaded later; here they only mark the backbone as pretrained.
        weights_backbone: weights of the ResNet; None for random initialization.
        trainable_layers: number of trainable stages, counted from the last, out of five (including the stem); None for
            3. Ignored without pretrained weights.
        progress: whether to write a progress line to stderr while the weights are downloaded.
        freeze_norms: whether to freeze pretrained batch norms. Detection batches are too small to estimate their
            statistics.
        returned_layers: the stages, 1 to 4, that feed the pyramid.
        extra_blocks: factory for the block that adds coarser levels to the pyramid.
        norm_layer: normalization layer factory for the pyramid, called with the number of channels; None for no
            normalization.

    Raises:
        InvalidArgumentError: `trainable_layers` is not in [0, 5].
    """
    is_trained = weights is not None or weights_backbone is not None
    trainable = num_trainable_layers(trainable_layers, is_trained=is_trained, most=5, default=3)
    resnet = resnet50(
        weights=weights_backbone,
        progress=progress,
        norm_layer=FrozenBatchNorm2d if is_trained and freeze_norms else nn.BatchNorm2d,
    )
    return resnet_fpn(
        resnet, trainable, returned_layers=returned_layers, extra_blocks=extra_blocks(), norm_layer=norm_layer
    )


def mobilenet_v3_large_fpn(
    weights: WeightsEnum | None,
    weights_backbone: WeightsEnum | None,
    trainable_layers: int | None,
    *,
    progress: bool,
) -> BackboneWithFPN:
    """Build the MobileNetV3-Large FPN backbone for a detector builder.

    The pyramid uses the last two stages. Its maps are `0` and `1` at stride 32, and `pool` at stride 64.

    Args:
        weights: the detector's weights, or None. They are loaded later; here they only mark the backbone as pretrained.
        weights_backbone: weights of the MobileNet; None for random initialization.
        trainable_layers: number of trainable stages, counted from the last, out of six; None for 3. Ignored without
            pretrained weights.
        progress: whether to write a progress line to stderr while the weights are downloaded.

    Raises:
        InvalidArgumentError: `trainable_layers` is not in [0, 6].
    """
    is_trained = weights is not None or weights_backbone is not None
    trainable = num_trainable_layers(trainable_layers, is_trained=is_trained, most=6, default=3)
    features = mobilenet_v3_large(
        weights=weights_backbone,
        progress=progress,
        norm_layer=FrozenBatchNorm2d if is_trained else nn.BatchNorm2d,
    ).features
    return mobilenet_fpn(features, trainable)


def freeze_mobilenet(layers: Sequence[nn.Module], trainable_layers: int) -> list[int]:
    """Freeze all but the last `trainable_layers` stages of a MobileNet.

    Args:
        layers: the layers, in order.
        trainable_layers: number of trainable stages, counted from the last.

    Returns:
        The index of the first layer of each stage. These are the first layer, each strided layer and the last layer.

    Raises:
        InvalidArgumentError: `trainable_layers` is out of range.
    """
    strided = [i for i, layer in enumerate(layers) if getattr(layer, "strided", False)]
    parts = [0, *strided, len(layers) - 1]
    _check_parts(trainable_layers, len(parts))
    freeze_first(layers, parts, trainable_layers)
    return parts


def freeze_first(layers: Sequence[nn.Module], parts: Sequence[int], trainable_layers: int) -> None:
    """Freeze all but the last `trainable_layers` stages of a network.

    Args:
        layers: the network's layers, in order.
        parts: the index of the first layer of each stage.
        trainable_layers: number of trainable stages, 0 to `len(parts)`.
    """
    end = len(layers) if trainable_layers == 0 else parts[-trainable_layers]
    for layer in layers[:end]:
        layer.requires_grad_(False)


def drop_norm_eps(model: nn.Module, *, weights: WeightsEnum | None = None) -> None:
    """Set `eps` of the frozen batch norms to 0 if the weights are COCO_V1, which were trained with that value.

    Detector builders run this as a `finish` step, after loading the weights.

    Args:
        model: the detector.
        weights: its weights; None for random initialization.
    """
    if weights is not None and weights.name == "COCO_V1":
        for module in model.modules():
            if isinstance(module, FrozenBatchNorm2d):
                module.eps = 0.0


def num_trainable_layers(requested: int | None, *, is_trained: bool, most: int, default: int) -> int:
    """Return the number of backbone stages to train, counted from the last.

    Args:
        requested: the number that the user asked for; None for the default.
        is_trained: whether the backbone is pretrained. If not, all stages are trained, and passing `requested` causes a
            warning.
        most: total number of stages.
        default: the number to use for a pretrained backbone if `requested` is None.

    Raises:
        InvalidArgumentError: `requested` is not in [0, most].
    """
    if requested is not None and requested not in range(most + 1):
        raise InvalidArgumentError(f"trainable_backbone_layers must be in [0, {most}], got {requested!r}")
    if is_trained:
        return default if requested is None else requested
    if requested is not None:
        warnings.warn(
            f"trainable_backbone_layers={requested} has no effect without weights or weights_backbone: all {most} "
            "parts of a random backbone are trained",
            UserWarning,
            stacklevel=2,
        )
    return most
