"""Deprecated names and signatures that predate the torchvision-compatible API. Importing this module adds them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any

import torch
from torch import Tensor, nn

from zoofleet._compat.aliases import old_arguments, old_method, old_module, old_name, old_property, old_signature
from zoofleet._media import rle
from zoofleet.errors import InvalidArgumentError
from zoofleet.models import inception, mobilenetv2, mobilenetv3, ops, resnet, shufflenetv2, squeezenet
from zoofleet.models.detection import anchor_utils, faster_rcnn, fcos, mask_rcnn, retinanet, roi_heads, rpn, ssd
from zoofleet.models.detection._options import check_counts, check_fractions
from zoofleet.models.detection._utils import retrieve_out_channels
from zoofleet.models.detection.image_list import ImageList
from zoofleet.models.quantization import inception as quantized_inception
from zoofleet.models.quantization import mobilenetv2 as quantized_v2
from zoofleet.models.quantization import mobilenetv3 as quantized_v3
from zoofleet.models.quantization import shufflenetv2 as quantized_shufflenet
from zoofleet.models.segmentation import fcn, lraspp

# Deprecated module paths, each an alias of the current module.

old_module("zoofleet.models.inception_v3", inception)
old_module("zoofleet.models.mobilenet_v2", mobilenetv2)
old_module("zoofleet.models.mobilenet_v3", mobilenetv3)
old_module("zoofleet.models.quantization.inception_v3", quantized_inception)
old_module("zoofleet.models.quantization.mobilenet_v2", quantized_v2)
old_module("zoofleet.models.quantization.mobilenet_v3", quantized_v3)

# Deprecated constructor arguments of classification and segmentation models. Each dict maps old names to new ones.

old_arguments(resnet.BasicBlock, {"in_channels": "inplanes"})
old_arguments(resnet.Bottleneck, {"in_channels": "inplanes"})
old_arguments(shufflenetv2.InvertedResidual, {"in_channels": "inp", "out_channels": "oup"})
old_arguments(quantized_shufflenet.QuantizableInvertedResidual, {"in_channels": "inp", "out_channels": "oup"})
old_arguments(mobilenetv2.InvertedResidual, {"in_channels": "inp", "out_channels": "oup"})
old_arguments(mobilenetv3.MobileNetV3, {"configs": "inverted_residual_setting"})
old_arguments(mobilenetv3.InvertedResidual, {"config": "cnf"})
old_arguments(quantized_v3.QuantizableInvertedResidual, {"config": "cnf"})
old_arguments(fcn.FCNHead, {"num_classes": "channels"})


@old_signature(squeezenet.Fire)
def _fire(self: Any, in_channels: int, squeeze: int, expand: int) -> None:
    squeezenet.Fire.__init__(self, in_channels, squeeze, expand, expand)


@old_signature(mobilenetv3.InvertedResidualConfig)
def _block_config(
    self: Any,
    input_channels: int,
    kernel: int,
    expanded_channels: int,
    out_channels: int,
    use_se: bool,
    use_hs: bool,
    stride: int,
    dilation: int = 1,
) -> None:
    # Unlike the current constructor, this signature does not round channels to multiples of 8.
    self.input_channels, self.expanded_channels, self.out_channels = input_channels, expanded_channels, out_channels
    self.kernel, self.use_se, self.use_hs, self.stride, self.dilation = kernel, use_se, use_hs, stride, dilation


@old_method(mobilenetv3.InvertedResidualConfig, "the constructor's width_mult")
def scaled(self: Any, width_mult: float) -> mobilenetv3.InvertedResidualConfig:
    """Return the same block with its channels multiplied by `width_mult`."""
    sizes = (self.input_channels, self.kernel, self.expanded_channels, self.out_channels)
    activation = "HS" if self.use_hs else "RE"
    return mobilenetv3.InvertedResidualConfig(*sizes, self.use_se, activation, self.stride, self.dilation, width_mult)


@old_signature(lraspp.LRASPPHead)
def _lraspp_head(
    self: Any, *, low_channels: int, high_channels: int, num_classes: int, inter_channels: int = 128
) -> None:
    lraspp.LRASPPHead.__init__(self, low_channels, high_channels, num_classes, inter_channels)


@old_signature(lraspp.LRASPP)
def _lraspp(self: Any, *, backbone: nn.Module, classifier: nn.Module) -> None:
    nn.Module.__init__(self)
    self.backbone, self.classifier = backbone, classifier


# Deprecated dataclasses that grouped a detector's options, which are now separate constructor arguments.


@dataclass(frozen=True, kw_only=True)
class _Options:
    def __post_init__(self) -> None:
        for field in fields(self):
            check = check_counts if field.type == "int" else check_fractions
            check(**{field.name: getattr(self, field.name)})

    def _attributes(self) -> dict[str, Any]:
        """Return the options keyed by the model's attribute names, which are also its constructor arguments."""
        return asdict(self)

    @classmethod
    def _of(cls, model: Any) -> _Options:
        return cls(**{field.name: getattr(model, field.name) for field in fields(cls)})


@dataclass(frozen=True, kw_only=True)
class FCOSOptions(_Options):
    """Deprecated container for the `FCOS` arguments of the same names."""

    score_thresh: float = 0.2
    nms_thresh: float = 0.6
    detections_per_img: int = 100
    topk_candidates: int = 1000


@dataclass(frozen=True, kw_only=True)
class RetinaNetOptions(_Options):
    """Deprecated container for the `RetinaNet` arguments of the same names."""

    score_thresh: float = 0.05
    nms_thresh: float = 0.5
    detections_per_img: int = 300
    topk_candidates: int = 1000
    fg_iou_thresh: float = 0.5
    bg_iou_thresh: float = 0.4


@dataclass(frozen=True, kw_only=True)
class SSDOptions(_Options):
    """Deprecated container for the `SSD` arguments of the same names."""

    score_thresh: float = 0.01
    nms_thresh: float = 0.45
    detections_per_img: int = 200
    topk_candidates: int = 400
    iou_thresh: float = 0.5
    positive_fraction: float = 0.25


@dataclass(frozen=True, kw_only=True)
class RoIOptions(_Options):
    """Deprecated container for the `RoIHeads` arguments of the same names."""

    score_thresh: float = 0.05
    nms_thresh: float = 0.5
    detections_per_img: int = 100
    fg_iou_thresh: float = 0.5
    bg_iou_thresh: float = 0.5
    batch_size_per_image: int = 512
    positive_fraction: float = 0.25


@dataclass(frozen=True, kw_only=True)
class RPNOptions(_Options):
    """Deprecated container for the `RegionProposalNetwork` arguments of the same names.

    The fields `pre_nms_top_n_train` and `pre_nms_top_n_test` together become its dict argument
    `pre_nms_top_n={"training": ..., "testing": ...}`, and likewise for `post_nms_top_n`.
    """

    pre_nms_top_n_train: int = 2000
    pre_nms_top_n_test: int = 1000
    post_nms_top_n_train: int = 2000
    post_nms_top_n_test: int = 1000
    nms_thresh: float = 0.7
    score_thresh: float = 0.0
    fg_iou_thresh: float = 0.7
    bg_iou_thresh: float = 0.3
    batch_size_per_image: int = 256
    positive_fraction: float = 0.5

    def _attributes(self) -> dict[str, Any]:
        values = asdict(self)
        for name in ("pre_nms_top_n", "post_nms_top_n"):
            values[name] = {"training": values.pop(f"{name}_train"), "testing": values.pop(f"{name}_test")}
        return values

    @classmethod
    def _of(cls, model: Any) -> _Options:
        values = {field.name: getattr(model, field.name, None) for field in fields(cls)}
        for name in ("pre_nms_top_n", "post_nms_top_n"):
            pair = getattr(model, name)
            values[f"{name}_train"], values[f"{name}_test"] = pair["training"], pair["testing"]
        return cls(**values)  # type: ignore[arg-type]


def _add_options(module: Any, model: type, options: type[_Options]) -> None:
    def get(self: Any) -> Any:
        return vars(self)["options"] if "options" in vars(self) else options._of(self)

    def put(self: Any, value: Any) -> None:
        # Assigning the deprecated options dataclass to `model.options` sets one model attribute per field. Any other
        # value comes from a user's subclass with its own `options` attribute, so store it unchanged.
        vars(self).update(value._attributes() if isinstance(value, options) else {"options": value})

    old_name(module, options.__name__, options, f"the arguments of {model.__name__}")
    old_property(model, "options", "attributes such as score_thresh", get, put)


_add_options(fcos, fcos.FCOS, FCOSOptions)
_add_options(retinanet, retinanet.RetinaNet, RetinaNetOptions)
_add_options(ssd, ssd.SSD, SSDOptions)
_add_options(roi_heads, roi_heads.RoIHeads, RoIOptions)
_add_options(rpn, rpn.RegionProposalNetwork, RPNOptions)

# Deprecated arguments, properties and constructor signatures of detector submodules.

old_arguments(rpn.RegionProposalNetwork, {"batch": "images"}, "forward")
old_property(roi_heads.RoIHeads, "has_masks", "has_mask()", roi_heads.RoIHeads.has_mask)
old_property(roi_heads.RoIHeads, "has_keypoints", "has_keypoint()", roi_heads.RoIHeads.has_keypoint)


@old_signature(rpn.RegionProposalNetwork)
def _rpn(self: Any, anchor_generator: Any, head: nn.Module, options: RPNOptions) -> None:
    rpn.RegionProposalNetwork.__init__(self, anchor_generator, head, **options._attributes())


@old_signature(roi_heads.RoIHeads)
def _roi_heads(
    self: Any,
    *,
    box_roi_pool: nn.Module,
    box_head: nn.Module,
    box_predictor: nn.Module,
    options: RoIOptions,
    bbox_reg_weights: Sequence[float] | None = None,
) -> None:
    parts = (box_roi_pool, box_head, box_predictor)
    roi_heads.RoIHeads.__init__(self, *parts, bbox_reg_weights=bbox_reg_weights, **options._attributes())


@old_method(roi_heads.RoIHeads, "mask_roi_pool, mask_head and mask_predictor")
def add_mask_branch(self: Any, roi_pool: nn.Module, head: nn.Module, predictor: nn.Module) -> None:
    """Set the modules that predict masks."""
    self.mask_roi_pool, self.mask_head, self.mask_predictor = roi_pool, head, predictor


@old_method(roi_heads.RoIHeads, "keypoint_roi_pool, keypoint_head and keypoint_predictor")
def add_keypoint_branch(self: Any, roi_pool: nn.Module, head: nn.Module, predictor: nn.Module) -> None:
    """Set the modules that predict keypoints."""
    self.keypoint_roi_pool, self.keypoint_head, self.keypoint_predictor = roi_pool, head, predictor


def _has_channels(_: Any, first: object = 0, *args: Any, **kwargs: Any) -> bool:
    return isinstance(first, int)


@old_signature(faster_rcnn.FastRCNNConvFCHead, when=_has_channels)
def _box_head(self: Any, in_channels: int, side: int, conv_layers: Sequence[int], representation_size: int) -> None:
    size = (in_channels, side, side)
    faster_rcnn.FastRCNNConvFCHead.__init__(self, size, conv_layers, [representation_size], nn.BatchNorm2d)


@old_signature(mask_rcnn.MaskRCNNHeads)
def _mask_heads(self: Any, in_channels: int, layers: Sequence[int], dilation: int = 1, norm_layer: Any = None) -> None:
    mask_rcnn.MaskRCNNHeads.__init__(self, in_channels, layers, dilation, norm_layer)


@old_signature(fcos.FCOSHead)
def _fcos_head(self: Any, in_channels: int, num_classes: int) -> None:
    fcos.FCOSHead.__init__(self, in_channels, 1, num_classes)


def _has_size(_: Any, first: object = (), *args: Any, **kwargs: Any) -> bool:
    return isinstance(first, tuple | list)


@old_signature(anchor_utils._Generator, "forward", when=_has_size)
def _anchors(self: Any, image_size: tuple[int, int], feature_maps: Sequence[Tensor]) -> Tensor:
    images = ImageList(torch.empty(1, 0, *image_size), [image_size])
    anchors: Tensor = anchor_utils._Generator.forward(self, images, feature_maps)[0]
    return anchors.clone()  # Return a copy, so that the caller cannot modify the generator's cached anchors.


@old_signature(ssd.SSD)
def _ssd(
    self: Any, *, backbone: nn.Module, anchor_generator: Any, head: nn.Module, transform: Any, options: SSDOptions
) -> None:
    # The image size (1, 1) and the class count 1 are placeholders. `SSD` uses them only for its default head and
    # transform, and both are replaced by the ones given here.
    ssd.SSD.__init__(self, backbone, anchor_generator, (1, 1), 1, head=head, **options._attributes())
    self.transform = transform


@old_signature(ssd.SSDHead)
def _ssd_head(self: Any, classification_head: nn.Module, regression_head: nn.Module) -> None:
    nn.Module.__init__(self)
    self.classification_head, self.regression_head = classification_head, regression_head


def ssd_head(
    in_channels: Sequence[int],
    num_anchors: Sequence[int],
    num_classes: int,
    *,
    block: Callable[[int, int], nn.Module],
    init: Callable[[nn.Module], None],
) -> ssd.SSDHead:
    """Return an `SSDHead` with one `block(in_channels, out_channels)` per feature map, initialized by `init`."""

    def scoring_head(columns: int) -> ssd.SSDScoringHead:
        blocks = nn.ModuleList(block(c, a * columns) for c, a in zip(in_channels, num_anchors, strict=True))
        init(blocks)
        return ssd.SSDScoringHead(blocks, columns)

    head = ssd.SSDHead([], [], num_classes)
    head.add_module("classification_head", scoring_head(num_classes))
    head.add_module("regression_head", scoring_head(4))
    return head


def map_channels(backbone: nn.Module, size: tuple[int, int]) -> list[int]:
    """Return the channels of each feature map of a backbone, for images of this height and width."""
    return retrieve_out_channels(backbone, size)


old_name(ssd, "ssd_head", ssd_head, "SSDHead")
old_name(ssd, "map_channels", map_channels, "SSD without a head, which finds the channels itself")

# Deprecated functions of `zoofleet.models.ops`.


def rle_encode(masks: Tensor) -> list[bytes]:
    """Encode each mask of a bool or uint8 tensor (N, H, W) in COCO's compressed run-length encoding."""
    if masks.ndim != 3 or masks.dtype not in (torch.bool, torch.uint8):
        raise InvalidArgumentError(f"masks are {masks.dtype} {tuple(masks.shape)}; accepted: bool or uint8 (N, H, W)")
    return [rle.encode(mask) for mask in masks.cpu().numpy()]


def rle_encode_labels(label_map: Tensor) -> dict[int, bytes]:
    """Map each label in a uint8 label map (H, W), in ascending order, to its mask in COCO's run-length encoding."""
    if label_map.ndim != 2 or label_map.dtype != torch.uint8:
        raise InvalidArgumentError(f"label_map is {label_map.dtype} {tuple(label_map.shape)}; accepted: uint8 (H, W)")
    labels = label_map.cpu()
    return {label: rle.encode((labels == label).numpy()) for label in torch.unique(labels).tolist()}


old_name(ops, "rle_encode", rle_encode, "pycocotools.mask.encode")
old_name(ops, "rle_encode_labels", rle_encode_labels, "pycocotools.mask.encode")
