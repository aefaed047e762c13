"""The base class of the two-stage R-CNN detectors: a region proposal network followed by RoI heads."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn

from zoofleet.models.detection._checkpoints import upgrade_keys_hook
from zoofleet.models.detection._detector import Detector
from zoofleet.models.detection._selection import Limits
from zoofleet.models.detection.image_list import ImageList
from zoofleet.models.detection.transform import Detection, GeneralizedRCNNTransform, Target

__all__ = ["GeneralizedRCNN"]


class GeneralizedRCNN(Detector):
    """A two-stage detector. See `Detector.predict` and `Detector.losses` for its inputs and outputs.

    Args:
        backbone: a network that turns images (N, C, H, W) into a dict of feature maps, the finest first, or into one
            feature map.
        rpn: the first stage, which proposes boxes. It has the call signature of `RegionProposalNetwork`.
        roi_heads: the second stage, which classifies and refines them. It has the call signature of `RoIHeads`.
        transform: batches the images, and maps detections back to the original image coordinates.
    """

    def __init__(
        self, backbone: nn.Module, rpn: nn.Module, roi_heads: nn.Module, transform: GeneralizedRCNNTransform
    ) -> None:
        super().__init__(backbone, transform)
        self.register_load_state_dict_pre_hook(upgrade_keys_hook)  # type: ignore[no-untyped-call]
        self.rpn = rpn
        self.roi_heads = roi_heads

    def _detect(
        self, batch: ImageList, features: dict[str, Tensor], limits: Sequence[Limits] | None = None
    ) -> list[Detection]:
        proposals, _ = self.rpn(batch, features, None)
        # Pass `limits` only if it is set, because a user's own `roi_heads` module may not have that parameter.
        extra = () if limits is None else (limits,)
        found: list[Detection] = self.roi_heads(features, proposals, batch.image_sizes, None, *extra)[0]
        return found

    def _losses(self, batch: ImageList, features: dict[str, Tensor], targets: Sequence[Target]) -> dict[str, Tensor]:
        proposals, losses = self.rpn(batch, features, targets)
        _, more = self.roi_heads(features, proposals, batch.image_sizes, targets)
        return {**more, **losses}
