"""Keypoint R-CNN with a feature pyramid: Faster R-CNN with a branch that finds a person's keypoints.

Source: He et al., "Mask R-CNN", arXiv:1703.06870, section 5.

Shape notation: N = images or objects of an image, C = channels, H and W = height and width in pixels, R = regions of
all images, Q = height and width of a pooled region, D = channels of a region, M = height and width of a heatmap,
K = keypoints of an object.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Unpack

from torch import Tensor, nn
from torch.nn import functional as F

from zoofleet.errors import InvalidArgumentError
from zoofleet.models._registry import load_published, register_model
from zoofleet.models._weight_sets import KeypointRCNN_ResNet50_FPN_Weights
from zoofleet.models._weights import WeightsEnum
from zoofleet.models.detection._options import out_channels, positive
from zoofleet.models.detection.backbone_utils import drop_norm_eps, resnet50_fpn
from zoofleet.models.detection.faster_rcnn import FasterRCNN, FasterRCNNOptions, pyramid_roi_pool
from zoofleet.models.detection.roi_heads import Branches
from zoofleet.models.detection.transform import Target
from zoofleet.models.ops import MultiScaleRoIAlign
from zoofleet.models.resnet import ResNet50_Weights

__all__ = [
    "KeypointRCNN",
    "KeypointRCNNHeads",
    "KeypointRCNNPredictor",
    "KeypointRCNN_ResNet50_FPN_Weights",
    "keypointrcnn_resnet50_fpn",
]

_MIN_SIZES = (640, 672, 704, 736, 768, 800)
"""Default sizes of an image's shorter side. Training samples from 640 to 800 pixels (arXiv:1703.06870, section 5)."""


class KeypointRCNNHeads(nn.Sequential):
    """A stack of 3 x 3 convolutions with ReLU over pooled regions, which keeps their height and width.

    Args:
        in_channels: channels of a pooled region.
        layers: output channels of each convolution.
    """

    def __init__(self, in_channels: int, layers: Sequence[int]) -> None:
        modules: list[nn.Module] = []
        for before, after in zip([in_channels, *layers], layers, strict=False):
            modules += [nn.Conv2d(before, after, 3, padding=1), nn.ReLU(inplace=True)]
        super().__init__(*modules)
        for layer in modules:
            if isinstance(layer, nn.Conv2d):
                _init_conv(layer)


class KeypointRCNNPredictor(nn.Module):
    """Predicts one heatmap per keypoint, at four times the resolution of its input.

    Args:
        in_channels: channels of a region.
        num_keypoints: number of heatmaps.
    """

    def __init__(self, in_channels: int, num_keypoints: int) -> None:
        super().__init__()
        self.kps_score_lowres = nn.ConvTranspose2d(in_channels, num_keypoints, 4, stride=2, padding=1)
        _init_conv(self.kps_score_lowres)

    def forward(self, x: Tensor) -> Tensor:
        """Turn region features (regions, in_channels, H, W) into heatmap logits (regions, num_keypoints, 4H, 4W)."""
        return F.interpolate(self.kps_score_lowres(x), scale_factor=2.0, mode="bilinear", align_corners=False)


def _init_conv(layer: nn.Conv2d | nn.ConvTranspose2d) -> None:
    nn.init.kaiming_normal_(layer.weight, mode="fan_out", nonlinearity="relu")
    nn.init.zeros_(layer.bias)  # type: ignore[arg-type]


class KeypointRCNN(FasterRCNN):
    """Keypoint R-CNN. See `Detector.predict` and `Detector.losses` for its inputs and outputs.

    Args:
        backbone: a network that turns images (N, 3, H, W) into a dict of feature maps of `backbone.out_channels`
            channels each, or into one such map.
        num_classes: number of classes, including the background; None if `box_predictor` is given.
        min_size: target length in pixels of an image's shorter side. Given several lengths, training picks one at
            random per image, and inference uses the last; None for six lengths from 640 to 800.
        keypoint_roi_pool: pools a region for each detection from the feature maps; None for regions of 14 x 14 cells
            from the maps `0`, `1`, `2` and `3`.
        keypoint_head: turns regions (R, C, Q, Q) into (R, D, Q, Q); None for eight convolutions of 512 channels.
        keypoint_predictor: turns the head's output into heatmaps (R, K, M, M); None for a `KeypointRCNNPredictor`, for
            which M = 4 * Q.
        num_keypoints: number of keypoints per object; None for 17. Must be None if `keypoint_predictor` is given.
        options: any other keyword arguments of `FasterRCNN`.

    Raises:
        InvalidArgumentError: an option is unknown; a threshold, fraction or score is outside [0, 1]; a count or size is
            not a positive integer; both or neither of `num_classes` and `box_predictor` are given; both `num_keypoints`
            and `keypoint_predictor` are given; or the backbone has no `out_channels`.
    """

    def __init__(
        self,
        backbone: nn.Module,
        num_classes: int | None = None,
        min_size: int | Sequence[int] | None = None,
        *,
        keypoint_roi_pool: MultiScaleRoIAlign | None = None,
        keypoint_head: nn.Module | None = None,
        keypoint_predictor: nn.Module | None = None,
        num_keypoints: int | None = None,
        **options: Unpack[FasterRCNNOptions],
    ) -> None:
        if keypoint_predictor is not None and num_keypoints is not None:
            raise InvalidArgumentError(
                f"num_keypoints must be None when keypoint_predictor is given, got {num_keypoints!r}"
            )
        # Create these before the `FasterRCNN` heads, as torchvision does, so that a seed gives the same weights.
        if keypoint_head is None:
            keypoint_head = KeypointRCNNHeads(out_channels(backbone), (512,) * 8)
        if keypoint_predictor is None:
            points = 17 if num_keypoints is None else positive("num_keypoints", num_keypoints)
            keypoint_predictor = KeypointRCNNPredictor(512, points)
        branches: Branches = {
            "keypoint_roi_pool": pyramid_roi_pool(14) if keypoint_roi_pool is None else keypoint_roi_pool,
            "keypoint_head": keypoint_head,
            "keypoint_predictor": keypoint_predictor,
        }
        min_size = _MIN_SIZES if min_size is None else min_size
        super().__init__(backbone, num_classes, min_size, branches=branches, **options)

    def _check_targets(self, targets: Sequence[Target]) -> None:
        if any("keypoints" not in target for target in targets):
            raise InvalidArgumentError("every target must have keypoints, float of shape (N, K, 3)")


@register_model(
    weights=KeypointRCNN_ResNet50_FPN_Weights,
    weights_backbone=ResNet50_Weights,
    fixed={"num_keypoints": lambda meta: len(meta["keypoint_names"])},
    finish=(load_published, drop_norm_eps),
)
def keypointrcnn_resnet50_fpn(
    *,
    weights: WeightsEnum | None = None,
    progress: bool = True,
    num_classes: int = 2,
    num_keypoints: int | None = None,
    weights_backbone: WeightsEnum | None = ResNet50_Weights.IMAGENET1K_V1,
    trainable_backbone_layers: int | None = None,
    **kwargs: Any,
) -> KeypointRCNN:
    """Build Keypoint R-CNN on ResNet-50 with a feature pyramid (59.2 M parameters).

    Args:
        num_classes: number of classes, including the background; the published weights have 2.
        num_keypoints: number of keypoints of an object; None for 17, which the published weights have.
        weights_backbone: pretrained backbone weights: a member of `ResNet50_Weights`, its name, or None for random
            initialization. Ignored if `weights` is given.
        trainable_backbone_layers: number of trainable backbone stages, counted from the last; 0 to 5, or None for 3.
            Without pretrained weights, all stages are trained.
        **kwargs: further options of `KeypointRCNN` and `FasterRCNN`, such as `min_size` and `box_score_thresh`.
    """
    backbone = resnet50_fpn(weights, weights_backbone, trainable_backbone_layers, progress=progress)
    return KeypointRCNN(backbone, num_classes, num_keypoints=num_keypoints, **kwargs)
