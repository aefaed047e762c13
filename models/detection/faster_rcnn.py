"""Faster R-CNN with a feature pyramid, the base of the R-CNN family.

Sources: Ren et al., "Faster R-CNN", arXiv:1506.01497; Lin et al., "Feature Pyramid Networks", arXiv:1612.03144. For the
v2 models: Li et al., "Benchmarking Detection Transfer Learning with Vision Transformers", arXiv:2111.11429.

Shape notation: N = images, C = channels, H and W = height and width in pixels, R = regions of all images, Q = height
and width of a pooled region, D = features per region.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, Unpack

from torch import Tensor, nn
from torch.nn import functional as F

from zoofleet.models._layers import Conv2dNormActivation
from zoofleet.models._registry import load_published, register_model
from zoofleet.models._weight_sets import (
    FasterRCNN_MobileNet_V3_Large_320_FPN_Weights,
    FasterRCNN_MobileNet_V3_Large_FPN_Weights,
    FasterRCNN_ResNet50_FPN_V2_Weights,
    FasterRCNN_ResNet50_FPN_Weights,
)
from zoofleet.models._weights import WeightsEnum
from zoofleet.models.detection._options import TransformOptions, check_classes, check_names, out_channels
from zoofleet.models.detection.anchor_utils import AnchorGenerator
from zoofleet.models.detection.backbone_utils import drop_norm_eps, mobilenet_v3_large_fpn, resnet50_fpn
from zoofleet.models.detection.generalized_rcnn import GeneralizedRCNN
from zoofleet.models.detection.roi_heads import Branches, RoIHeads
from zoofleet.models.detection.rpn import RegionProposalNetwork, RPNHead
from zoofleet.models.detection.transform import GeneralizedRCNNTransform
from zoofleet.models.mobilenetv3 import MobileNet_V3_Large_Weights
from zoofleet.models.ops import MultiScaleRoIAlign
from zoofleet.models.resnet import ResNet50_Weights

__all__ = [
    "FastRCNNConvFCHead",
    "FastRCNNPredictor",
    "FasterRCNN",
    "FasterRCNNOptions",
    "FasterRCNN_MobileNet_V3_Large_320_FPN_Weights",
    "FasterRCNN_MobileNet_V3_Large_FPN_Weights",
    "FasterRCNN_ResNet50_FPN_V2_Weights",
    "FasterRCNN_ResNet50_FPN_Weights",
    "TwoMLPHead",
    "conv_heads",
    "fasterrcnn_mobilenet_v3_large_320_fpn",
    "fasterrcnn_mobilenet_v3_large_fpn",
    "fasterrcnn_resnet50_fpn",
    "fasterrcnn_resnet50_fpn_v2",
    "pyramid_roi_pool",
]


def _anchors() -> AnchorGenerator:
    """Return the default anchors: one size and three aspect ratios per map (arXiv:1612.03144, section 4.1)."""
    return AnchorGenerator(sizes=((32,), (64,), (128,), (256,), (512,)), aspect_ratios=((0.5, 1.0, 2.0),) * 5)


class TwoMLPHead(nn.Module):
    """Two fully connected layers over pooled regions.

    Args:
        in_channels: size of a flattened region: channels * height * width.
        representation_size: number of output features per region.
    """

    def __init__(self, in_channels: int, representation_size: int) -> None:
        super().__init__()
        self.fc6 = nn.Linear(in_channels, representation_size)
        self.fc7 = nn.Linear(representation_size, representation_size)

    def forward(self, x: Tensor) -> Tensor:
        """Turn pooled regions (regions, channels, height, width) into features (regions, representation_size)."""
        return F.relu(self.fc7(F.relu(self.fc6(x.flatten(1)))))


class FastRCNNConvFCHead(nn.Sequential):
    """Convolutions, then fully connected layers, over pooled regions.

    Args:
        input_size: channels, rows and columns of a pooled region.
        conv_layers: output channels of each convolution.
        fc_layers: output features of each fully connected layer.
        norm_layer: normalization layer factory, called with the number of channels; None for no normalization.
    """

    def __init__(
        self,
        input_size: tuple[int, int, int],
        conv_layers: Sequence[int],
        fc_layers: Sequence[int],
        norm_layer: Callable[..., nn.Module] | None = None,
    ) -> None:
        in_channels, height, width = input_size
        channels = [in_channels, *conv_layers]
        values = [channels[-1] * height * width, *fc_layers]
        layers: list[nn.Module] = [
            *(Conv2dNormActivation(before, after, norm_layer=norm_layer) for before, after in pairwise(channels)),
            nn.Flatten(),
        ]
        for before, after in pairwise(values):
            layers += [nn.Linear(before, after), nn.ReLU(inplace=True)]
        super().__init__(*layers)
        for layer in self.modules():
            if isinstance(layer, nn.Conv2d):
                nn.init.kaiming_normal_(layer.weight, mode="fan_out", nonlinearity="relu")
                if layer.bias is not None:
                    nn.init.zeros_(layer.bias)


class FastRCNNPredictor(nn.Module):
    """Two parallel linear layers that predict the class logits and box deltas of each region.

    Args:
        in_channels: number of input features per region.
        num_classes: number of classes, including the background.
    """

    def __init__(self, in_channels: int, num_classes: int) -> None:
        super().__init__()
        self.cls_score = nn.Linear(in_channels, num_classes)
        self.bbox_pred = nn.Linear(in_channels, num_classes * 4)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Predict class logits (regions, num_classes) and box deltas (regions, num_classes * 4).

        The input is features of shape (regions, in_channels) or (regions, in_channels, 1, 1).
        """
        x = x.flatten(1)  # (regions, in_channels)
        return self.cls_score(x), self.bbox_pred(x)


class FasterRCNNOptions(TransformOptions, total=False):
    """The `FasterRCNN` options that its subclasses accept and forward. See `FasterRCNN` for their meaning."""

    max_size: int
    image_mean: Sequence[float] | None
    image_std: Sequence[float] | None
    rpn_anchor_generator: AnchorGenerator | None
    rpn_head: nn.Module | None
    rpn_pre_nms_top_n_train: int
    rpn_pre_nms_top_n_test: int
    rpn_post_nms_top_n_train: int
    rpn_post_nms_top_n_test: int
    rpn_nms_thresh: float
    rpn_fg_iou_thresh: float
    rpn_bg_iou_thresh: float
    rpn_batch_size_per_image: int
    rpn_positive_fraction: float
    rpn_score_thresh: float
    box_roi_pool: MultiScaleRoIAlign | None
    box_head: nn.Module | None
    box_predictor: nn.Module | None
    box_score_thresh: float
    box_nms_thresh: float
    box_detections_per_img: int
    box_fg_iou_thresh: float
    box_bg_iou_thresh: float
    box_batch_size_per_image: int
    box_positive_fraction: float
    bbox_reg_weights: Sequence[float] | None


class FasterRCNN(GeneralizedRCNN):
    """Faster R-CNN. See `Detector.predict` and `Detector.losses` for its inputs and outputs.

    Args:
        backbone: a network that turns images (N, 3, H, W) into a dict of feature maps of `backbone.out_channels`
            channels each, or into one such map.
        num_classes: number of classes, including the background; None if `box_predictor` is given.
        min_size: target length in pixels of an image's shorter side. Given several lengths, training picks one at
            random per image, and inference uses the last.
        max_size: maximum length in pixels of the longer side of a resized image.
        image_mean: mean of each channel, for images in [0, 1]; None for ImageNet's.
        image_std: standard deviation of each channel; None for ImageNet's.
        rpn_anchor_generator: generates the anchors; None for one size and three aspect ratios on each of five feature
            maps.
        rpn_head: turns the list of feature maps into logits and box deltas of every anchor; None for an `RPNHead`.
        rpn_pre_nms_top_n_train: maximum number of candidates per feature map before non-maximum suppression (NMS), in
            training.
        rpn_pre_nms_top_n_test: the same number in inference.
        rpn_post_nms_top_n_train: maximum number of proposals per image after NMS, in training.
        rpn_post_nms_top_n_test: the same number in inference.
        rpn_nms_thresh: IoU threshold for NMS among the candidates of one feature map.
        rpn_fg_iou_thresh: minimum IoU with a ground-truth box for an anchor to count as foreground in the loss.
        rpn_bg_iou_thresh: IoU below which an anchor counts as background in the loss.
        rpn_batch_size_per_image: maximum number of anchors per image that are sampled for the loss.
        rpn_positive_fraction: maximum fraction of positives in that sample.
        rpn_score_thresh: minimum objectness score of a proposal.
        box_roi_pool: pools a region for each proposal from the feature maps; None for regions of 7 x 7 cells from the
            maps `0`, `1`, `2` and `3`.
        box_head: turns regions (R, C, Q, Q) into features (R, D); None for a `TwoMLPHead` with 1024 features.
        box_predictor: turns the head's output into logits (R, num_classes) and box deltas (R, num_classes * 4); None
            for a `FastRCNNPredictor`.
        box_score_thresh: scores of detections must be above this.
        box_nms_thresh: IoU threshold for per-class non-maximum suppression (NMS).
        box_detections_per_img: maximum number of detections per image.
        box_fg_iou_thresh: minimum IoU with a ground-truth box for a proposal to count as foreground in the losses.
        box_bg_iou_thresh: IoU below which a proposal counts as background in the losses.
        box_batch_size_per_image: maximum number of proposals per image that are sampled for the losses.
        box_positive_fraction: maximum fraction of positives in that sample.
        bbox_reg_weights: weights of the box deltas (dx, dy, dw, dh); None for (10, 10, 5, 5).
        branches: additional mask or keypoint branches for `RoIHeads`, if any.
        options: `size_divisible` pads the batch to a multiple of this many pixels (default 32). `fixed_size` resizes
            every image to this (height, width) in pixels, overriding `min_size` and `max_size`.

    Raises:
        InvalidArgumentError: an option is unknown; a threshold, fraction or score is outside [0, 1]; a count or size is
            not a positive integer; both or neither of `num_classes` and `box_predictor` are given; or the backbone has
            no `out_channels`.
    """

    def __init__(
        self,
        backbone: nn.Module,
        num_classes: int | None = None,
        min_size: int | Sequence[int] = 800,
        max_size: int = 1333,
        image_mean: Sequence[float] | None = None,
        image_std: Sequence[float] | None = None,
        rpn_anchor_generator: AnchorGenerator | None = None,
        rpn_head: nn.Module | None = None,
        rpn_pre_nms_top_n_train: int = 2000,
        rpn_pre_nms_top_n_test: int = 1000,
        rpn_post_nms_top_n_train: int = 2000,
        rpn_post_nms_top_n_test: int = 1000,
        rpn_nms_thresh: float = 0.7,
        rpn_fg_iou_thresh: float = 0.7,
        rpn_bg_iou_thresh: float = 0.3,
        rpn_batch_size_per_image: int = 256,
        rpn_positive_fraction: float = 0.5,
        rpn_score_thresh: float = 0.0,
        box_roi_pool: MultiScaleRoIAlign | None = None,
        box_head: nn.Module | None = None,
        box_predictor: nn.Module | None = None,
        box_score_thresh: float = 0.05,
        box_nms_thresh: float = 0.5,
        box_detections_per_img: int = 100,
        box_fg_iou_thresh: float = 0.5,
        box_bg_iou_thresh: float = 0.5,
        box_batch_size_per_image: int = 512,
        box_positive_fraction: float = 0.25,
        bbox_reg_weights: Sequence[float] | None = None,
        *,
        branches: Branches | None = None,
        **options: Unpack[TransformOptions],
    ) -> None:
        check_names(FasterRCNN, options)
        check_classes(num_classes, "box_predictor", box_predictor)
        channels = out_channels(backbone)
        anchors = _anchors() if rpn_anchor_generator is None else rpn_anchor_generator
        rpn = RegionProposalNetwork(
            anchors,
            RPNHead(channels, anchors.num_anchors_per_location()[0]) if rpn_head is None else rpn_head,
            fg_iou_thresh=rpn_fg_iou_thresh,
            bg_iou_thresh=rpn_bg_iou_thresh,
            batch_size_per_image=rpn_batch_size_per_image,
            positive_fraction=rpn_positive_fraction,
            pre_nms_top_n={"training": rpn_pre_nms_top_n_train, "testing": rpn_pre_nms_top_n_test},
            post_nms_top_n={"training": rpn_post_nms_top_n_train, "testing": rpn_post_nms_top_n_test},
            nms_thresh=rpn_nms_thresh,
            score_thresh=rpn_score_thresh,
        )
        pool = pyramid_roi_pool(7) if box_roi_pool is None else box_roi_pool
        if box_head is None:
            height, width = pool.output_size
            box_head = TwoMLPHead(channels * height * width, 1024)
        if box_predictor is None:
            box_predictor = FastRCNNPredictor(1024, num_classes)  # type: ignore[arg-type]
        roi_heads = RoIHeads(
            pool,
            box_head,
            box_predictor,
            fg_iou_thresh=box_fg_iou_thresh,
            bg_iou_thresh=box_bg_iou_thresh,
            batch_size_per_image=box_batch_size_per_image,
            positive_fraction=box_positive_fraction,
            bbox_reg_weights=bbox_reg_weights,
            score_thresh=box_score_thresh,
            nms_thresh=box_nms_thresh,
            detections_per_img=box_detections_per_img,
            **(branches or {}),
        )
        transform = GeneralizedRCNNTransform(min_size, max_size, image_mean, image_std, **options)
        super().__init__(backbone, rpn, roi_heads, transform)


def pyramid_roi_pool(output_size: int) -> MultiScaleRoIAlign:
    """Return the default RoI pooler, which pools each box to `output_size` x `output_size` cells.

    It reads the four finest levels of the feature pyramid, which are named "0" to "3".
    """
    return MultiScaleRoIAlign(featmap_names=["0", "1", "2", "3"], output_size=output_size, sampling_ratio=2)


def conv_heads(channels: int, rpn_anchor_generator: AnchorGenerator | None) -> dict[str, nn.Module]:
    """Return the deeper heads of the v2 models, as the keyword arguments `rpn_head` and `box_head`.

    Args:
        channels: channels of each feature map.
        rpn_anchor_generator: the option of that name; None for the anchors of `FasterRCNN`.
    """
    anchors = (rpn_anchor_generator or _anchors()).num_anchors_per_location()[0]
    return {
        "rpn_head": RPNHead(channels, anchors, conv_depth=2),
        "box_head": FastRCNNConvFCHead((channels, 7, 7), (256, 256, 256, 256), (1024,), nn.BatchNorm2d),
    }


@register_model(
    weights=FasterRCNN_ResNet50_FPN_Weights,
    weights_backbone=ResNet50_Weights,
    finish=(load_published, drop_norm_eps),
)
def fasterrcnn_resnet50_fpn(
    *,
    weights: WeightsEnum | None = None,
    progress: bool = True,
    num_classes: int = 91,
    weights_backbone: WeightsEnum | None = ResNet50_Weights.IMAGENET1K_V1,
    trainable_backbone_layers: int | None = None,
    **kwargs: Any,
) -> FasterRCNN:
    """Build Faster R-CNN on ResNet-50 with a feature pyramid (41.8 M parameters).

    Args:
        num_classes: number of classes, including the background; the published weights have 91.
        weights_backbone: pretrained backbone weights: a member of `ResNet50_Weights`, its name, or None for random
            initialization. Ignored if `weights` is given.
        trainable_backbone_layers: number of trainable backbone stages, counted from the last; 0 to 5, or None for 3.
            Without pretrained weights, all stages are trained.
        **kwargs: further options of `FasterRCNN`, such as `min_size`, `rpn_post_nms_top_n_test` and `box_score_thresh`.
    """
    backbone = resnet50_fpn(weights, weights_backbone, trainable_backbone_layers, progress=progress)
    return FasterRCNN(backbone, num_classes, **kwargs)


@register_model(weights=FasterRCNN_ResNet50_FPN_V2_Weights, weights_backbone=ResNet50_Weights)
def fasterrcnn_resnet50_fpn_v2(
    *,
    weights: WeightsEnum | None = None,
    progress: bool = True,
    num_classes: int = 91,
    weights_backbone: WeightsEnum | None = None,
    trainable_backbone_layers: int | None = None,
    **kwargs: Any,
) -> FasterRCNN:
    """Build Faster R-CNN on ResNet-50 with a feature pyramid, and deeper heads with batch norm (43.7 M parameters).

    Args:
        num_classes: number of classes, including the background; the published weights have 91.
        weights_backbone: pretrained backbone weights: a member of `ResNet50_Weights`, its name, or None for random
            initialization. Ignored if `weights` is given.
        trainable_backbone_layers: number of trainable backbone stages, counted from the last; 0 to 5, or None for 3.
            Without pretrained weights, all stages are trained.
        **kwargs: further options of `FasterRCNN`, such as `min_size`, `rpn_post_nms_top_n_test` and `box_score_thresh`.
    """
    backbone = resnet50_fpn(
        weights,
        weights_backbone,
        trainable_backbone_layers,
        progress=progress,
        freeze_norms=False,
        norm_layer=nn.BatchNorm2d,
    )
    heads = conv_heads(backbone.out_channels, kwargs.get("rpn_anchor_generator"))
    return FasterRCNN(backbone, num_classes, **heads | kwargs)


def _mobilenet_defaults() -> dict[str, Any]:
    """Return the default `FasterRCNN` options of the MobileNetV3-Large variants. The values match torchvision's."""
    anchors = AnchorGenerator(sizes=((32, 64, 128, 256, 512),) * 3, aspect_ratios=((0.5, 1.0, 2.0),) * 3)
    return {"rpn_anchor_generator": anchors, "rpn_score_thresh": 0.05}


@register_model(weights=FasterRCNN_MobileNet_V3_Large_FPN_Weights, weights_backbone=MobileNet_V3_Large_Weights)
def fasterrcnn_mobilenet_v3_large_fpn(
    *,
    weights: WeightsEnum | None = None,
    progress: bool = True,
    num_classes: int = 91,
    weights_backbone: WeightsEnum | None = MobileNet_V3_Large_Weights.IMAGENET1K_V1,
    trainable_backbone_layers: int | None = None,
    **kwargs: Any,
) -> FasterRCNN:
    """Build Faster R-CNN on MobileNetV3-Large with a feature pyramid (19.4 M parameters).

    Args:
        num_classes: number of classes, including the background; the published weights have 91.
        weights_backbone: pretrained backbone weights: a member of `MobileNet_V3_Large_Weights`, its name, or None for
            random initialization. Ignored if `weights` is given.
        trainable_backbone_layers: number of trainable backbone stages, counted from the last; 0 to 6, or None for 3.
            Without pretrained weights, all stages are trained.
        **kwargs: further options of `FasterRCNN`, such as `box_score_thresh`; `rpn_score_thresh` defaults to 0.05, and
            `rpn_anchor_generator` has five sizes and three aspect ratios on each of the three maps.
    """
    backbone = mobilenet_v3_large_fpn(weights, weights_backbone, trainable_backbone_layers, progress=progress)
    return FasterRCNN(backbone, num_classes, **_mobilenet_defaults() | kwargs)


@register_model(weights=FasterRCNN_MobileNet_V3_Large_320_FPN_Weights, weights_backbone=MobileNet_V3_Large_Weights)
def fasterrcnn_mobilenet_v3_large_320_fpn(
    *,
    weights: WeightsEnum | None = None,
    progress: bool = True,
    num_classes: int = 91,
    weights_backbone: WeightsEnum | None = MobileNet_V3_Large_Weights.IMAGENET1K_V1,
    trainable_backbone_layers: int | None = None,
    **kwargs: Any,
) -> FasterRCNN:
    """Build Faster R-CNN on MobileNetV3-Large with a feature pyramid (19.4 M parameters), for small images.

    It is faster than `fasterrcnn_mobilenet_v3_large_fpn`, because it uses smaller inputs and fewer proposals.

    Args:
        num_classes: number of classes, including the background; the published weights have 91.
        weights_backbone: pretrained backbone weights: a member of `MobileNet_V3_Large_Weights`, its name, or None for
            random initialization. Ignored if `weights` is given.
        trainable_backbone_layers: number of trainable backbone stages, counted from the last; 0 to 6, or None for 3.
            Without pretrained weights, all stages are trained.
        **kwargs: further options of `FasterRCNN`, such as `box_score_thresh`. By default, `min_size` is 320, `max_size`
            640, `rpn_pre_nms_top_n_test` and `rpn_post_nms_top_n_test` are 150, `rpn_score_thresh` is 0.05, and
            `rpn_anchor_generator` has five sizes and three aspect ratios on each of the three maps.
    """
    backbone = mobilenet_v3_large_fpn(weights, weights_backbone, trainable_backbone_layers, progress=progress)
    few = {"min_size": 320, "max_size": 640, "rpn_pre_nms_top_n_test": 150, "rpn_post_nms_top_n_test": 150}
    return FasterRCNN(backbone, num_classes, **_mobilenet_defaults() | few | kwargs)
