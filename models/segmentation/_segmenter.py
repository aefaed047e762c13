"""Shared parts of the segmentation models: dilated backbones, input checks, upsampling and the auxiliary head.

In shapes, N is the number of images, C the number of channels, and H and W are the height and width of an image or
feature map.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeVar, cast

import torch.nn.functional as F
from torch import Tensor, fx, nn

from zoofleet.errors import InvalidArgumentError
from zoofleet.models._utils import IntermediateLayerGetter
from zoofleet.models._weights import WeightsEnum
from zoofleet.models.mobilenetv3 import mobilenet_v3_large
from zoofleet.models.resnet import ResNet

__all__ = [
    "TRAINED_WITH_HEAD",
    "DilatedBackbone",
    "FCNHead",
    "Segmenter",
    "build_segmenter",
    "check_images",
    "upsample",
]

S = TypeVar("S", bound="Segmenter")

TRAINED_WITH_HEAD: Final = {"aux_loss": lambda _meta: True}
"""Passed as `register_model(fixed=...)`, this forces `aux_loss=True` whenever published weights are loaded.

Those weights include the auxiliary head, so the model must be built with it.
"""

# Make torch.fx record `check_images` as one call, because it cannot trace an `if` on the input's shape.
fx.wrap("check_images")


class FCNHead(nn.Sequential):
    """A 3x3 convolution to a quarter of the channels and a 1x1 classifier; also every model's auxiliary head.

    Args:
        in_channels: channels of the features.
        channels: number of channels of the logits, which is the number of classes.
    """

    def __init__(self, in_channels: int, channels: int) -> None:
        width = in_channels // 4
        super().__init__(
            nn.Conv2d(in_channels, width, kernel_size=3, padding=1, bias=False),
            nn.BatchNorm2d(width),
            nn.ReLU(inplace=True),
            nn.Dropout(0.1),
            nn.Conv2d(width, channels, kernel_size=1),
        )


class Segmenter(nn.Module):
    """Semantic segmentation with a head on the last feature map, and an optional auxiliary head on an earlier one.

    Args:
        backbone: returns a dict with the features `out` and, with an auxiliary head, `aux`.
        classifier: maps the features `out` to logits at the same resolution.
        aux_classifier: maps the features `aux` to logits for an auxiliary training loss; None for no auxiliary head.
    """

    def __init__(self, backbone: nn.Module, classifier: nn.Module, aux_classifier: nn.Module | None = None) -> None:
        super().__init__()
        self.backbone = backbone
        self.classifier = classifier
        self.aux_classifier = aux_classifier

    def forward(self, x: Tensor) -> OrderedDict[str, Tensor]:
        """Segment images.

        Args:
            x: (N, 3, H, W) float, normalized with the weights' transforms.

        Returns:
            `out`: logits (N, num_classes, H, W); with an auxiliary head also `aux`: its logits, the same shape.

        Raises:
            InvalidArgumentError: the input is not four-dimensional with three channels.
        """
        check_images(x)
        features = self.backbone(x)
        results = OrderedDict(out=upsample(self.classifier(features["out"]), x))
        if self.aux_classifier is not None:
            results["aux"] = upsample(self.aux_classifier(features["aux"]), x)
        return results


def check_images(x: Tensor) -> None:
    """Raise InvalidArgumentError unless `x` has the shape (N, 3, H, W)."""
    if x.ndim != 4 or x.shape[1] != 3:
        raise InvalidArgumentError(f"images of shape {tuple(x.shape)}: the model takes (N, 3, H, W)")


def upsample(x: Tensor, like: Tensor) -> Tensor:
    """Resize (N, C, h, w) bilinearly to the height and width of `like`."""
    return F.interpolate(x, size=like.shape[-2:], mode="bilinear", align_corners=False)


@dataclass(frozen=True, slots=True)
class DilatedBackbone:
    """A classification network whose last stages use dilation instead of strides, for a higher output resolution.

    Attributes:
        network: a module that runs its children in sequence.
        early: name and output channels of the child that feeds the auxiliary or low-level head.
        last: name and output channels of the child that produces the final features.
    """

    network: nn.Module
    early: tuple[str, int]
    last: tuple[str, int]

    @classmethod
    def resnet(cls, build: Callable[..., ResNet], weights: WeightsEnum | None, progress: bool) -> DilatedBackbone:
        """Build a bottleneck ResNet whose last two stages keep an output stride of 8."""
        network = build(weights=weights, progress=progress, replace_stride_with_dilation=(False, True, True))
        return cls(network, early=("layer3", 1024), last=("layer4", 2048))

    @classmethod
    def mobilenet_v3_large(cls, weights: WeightsEnum | None, progress: bool) -> DilatedBackbone:
        """Build a dilated MobileNetV3-Large backbone, whose final features have stride 16.

        Its early features are the output of the first block with stride 8.
        """
        network = mobilenet_v3_large(weights=weights, progress=progress, dilated=True).features
        strided = [i for i, block in enumerate(network) if getattr(block, "strided", False)]
        early, last = ((str(i), cast("int", network[i].out_channels)) for i in (strided[-3], len(network) - 1))
        return cls(network, early, last)

    def giving(self, *, early: str | None, last: str) -> IntermediateLayerGetter:
        """Return a module that runs the backbone and outputs a dict of feature maps.

        `early` is the key for the early, high-resolution features, or None to omit them. `last` is the key for the
        final features.
        """
        names = {self.early[0]: early} if early is not None else {}
        return IntermediateLayerGetter(self.network, names | {self.last[0]: last})


def build_segmenter(
    model_class: type[S],
    head: Callable[[int, int], nn.Module],
    dilated: DilatedBackbone,
    num_classes: int,
    aux_loss: bool,
) -> S:
    """Build a segmentation model over a backbone.

    Args:
        model_class: the model's class.
        head: head factory, called with the channels of the backbone's last features and the number of classes.
        dilated: the backbone.
        num_classes: number of channels of the output.
        aux_loss: whether the model has an auxiliary head over the backbone's early features.
    """
    return model_class(
        backbone=dilated.giving(early="aux" if aux_loss else None, last="out"),
        aux_classifier=FCNHead(dilated.early[1], num_classes) if aux_loss else None,
        classifier=head(dilated.last[1], num_classes),
    )
