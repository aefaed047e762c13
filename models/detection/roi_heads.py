"""The second stage of the R-CNN detectors, which predicts a class, box, mask and keypoints for each proposal.

Sources: Girshick, "Fast R-CNN", arXiv:1504.08083; He et al., "Mask R-CNN", arXiv:1703.06870.

Shape notation: N = images or objects of an image, C = channels, H and W = height and width of a feature map,
P = proposals of an image, R = regions of all images, Q = height and width of a pooled region, D = features per region,
S = sampled proposals of an image, M = height and width of a mask or heatmap, K = keypoints of an object.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypedDict

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.detection._boxes import SMOOTH_L1_BETA, BoxCoder, at_least_float32, match, sample
from zoofleet.models.detection._inputs import check_labels
from zoofleet.models.detection._keypoints import keypoint_loss, locate_keypoints
from zoofleet.models.detection._masks import mask_loss, mask_probabilities
from zoofleet.models.detection._options import check_counts, check_fractions
from zoofleet.models.detection._selection import (
    Candidates,
    Limits,
    capacity_of,
    choose,
    nms_threshold_of,
    of_wanted_labels,
    within,
)
from zoofleet.models.detection.transform import Detection, Target
from zoofleet.models.ops import box_iou

__all__ = ["Branches", "RoIHeads"]

_MIN_SIDE = 1e-2
"""Minimum width and height of a detection in pixels, as in torchvision. Drops boxes that are empty after clipping."""

_BOX_WEIGHTS = (10.0, 10.0, 5.0, 5.0)
"""The default factors by which the box regression targets (dx, dy, dw, dh) are multiplied.

Faster R-CNN's published code equivalently divides them by the standard deviations (0.1, 0.1, 0.2, 0.2).
"""

Sizes = Sequence[tuple[int, int]]
Features = dict[str, Tensor]


class Branches(TypedDict, total=False):
    """The arguments of `RoIHeads` that add a branch for masks, one for keypoints, or both.

    Attributes:
        mask_roi_pool: pools the input regions of the mask head.
        mask_head: turns pooled regions (R, C, Q, Q) into (R, D, Q, Q).
        mask_predictor: turns the head's output into mask logits (R, classes, M, M).
        keypoint_roi_pool: pools the input regions of the keypoint head.
        keypoint_head: turns pooled regions (R, C, Q, Q) into (R, D, Q, Q).
        keypoint_predictor: turns the head's output into heatmaps (R, K, M, M).
    """

    mask_roi_pool: nn.Module
    mask_head: nn.Module
    mask_predictor: nn.Module
    keypoint_roi_pool: nn.Module
    keypoint_head: nn.Module
    keypoint_predictor: nn.Module


@dataclass(frozen=True, slots=True)
class _Samples:
    """The proposals of one image that were sampled for the losses.

    Attributes:
        boxes: float xyxy (S, 4) in pixels of the resized image.
        labels: int64 (S,); 0 is background.
        truths: int64 (S,), the index of each proposal's ground-truth box. Meaningless for background proposals.
    """

    boxes: Tensor
    labels: Tensor
    truths: Tensor

    def objects(self) -> _Samples:
        """Return only the foreground samples."""
        keep = self.labels > 0
        return _Samples(self.boxes[keep], self.labels[keep], self.truths[keep])


class RoIHeads(nn.Module):
    """The box head for regions of interest (RoIs), with optional mask and keypoint branches.

    Args:
        box_roi_pool: pools a region (R, C, Q, Q) for each box. It has the call signature of `MultiScaleRoIAlign`.
        box_head: turns pooled regions (R, C, Q, Q) into features (R, D).
        box_predictor: turns the head's output into logits (R, classes) and box deltas (R, classes * 4).
        fg_iou_thresh: minimum IoU with a ground-truth box for a proposal to count as foreground in the losses.
        bg_iou_thresh: IoU below which a proposal counts as background in the losses.
        batch_size_per_image: maximum number of proposals per image that are sampled for the losses.
        positive_fraction: maximum fraction of positives in that sample, in [0, 1].
        bbox_reg_weights: weights of the box deltas (dx, dy, dw, dh); None for (10, 10, 5, 5).
        score_thresh: scores of detections must be above this, in [0, 1].
        nms_thresh: IoU threshold for per-class non-maximum suppression (NMS).
        detections_per_img: maximum number of detections per image.
        mask_roi_pool: pools the input regions of the mask head; None for no masks.
        mask_head: turns pooled regions (R, C, Q, Q) into (R, D, Q, Q); None for no masks.
        mask_predictor: turns the head's output into mask logits (R, classes, M, M); None for no masks.
        keypoint_roi_pool: pools the input regions of the keypoint head; None for no keypoints.
        keypoint_head: turns pooled regions (R, C, Q, Q) into (R, D, Q, Q); None for no keypoints.
        keypoint_predictor: turns the head's output into heatmaps (R, K, M, M); None for no keypoints.

    Raises:
        InvalidArgumentError: a fraction or threshold is outside [0, 1], or a count or size is not a positive integer.
    """

    def __init__(
        self,
        box_roi_pool: nn.Module,
        box_head: nn.Module,
        box_predictor: nn.Module,
        fg_iou_thresh: float,
        bg_iou_thresh: float,
        batch_size_per_image: int,
        positive_fraction: float,
        bbox_reg_weights: Sequence[float] | None,
        score_thresh: float,
        nms_thresh: float,
        detections_per_img: int,
        mask_roi_pool: nn.Module | None = None,
        mask_head: nn.Module | None = None,
        mask_predictor: nn.Module | None = None,
        keypoint_roi_pool: nn.Module | None = None,
        keypoint_head: nn.Module | None = None,
        keypoint_predictor: nn.Module | None = None,
    ) -> None:
        super().__init__()
        check_fractions(
            fg_iou_thresh=fg_iou_thresh,
            bg_iou_thresh=bg_iou_thresh,
            positive_fraction=positive_fraction,
            score_thresh=score_thresh,
            nms_thresh=nms_thresh,
        )
        check_counts(batch_size_per_image=batch_size_per_image, detections_per_img=detections_per_img)
        self.box_roi_pool = box_roi_pool
        self.box_head = box_head
        self.box_predictor = box_predictor
        self.fg_iou_thresh = fg_iou_thresh
        self.bg_iou_thresh = bg_iou_thresh
        self.batch_size_per_image = batch_size_per_image
        self.positive_fraction = positive_fraction
        self.box_coder = BoxCoder(_BOX_WEIGHTS if bbox_reg_weights is None else tuple(bbox_reg_weights))  # type: ignore[arg-type]
        self.score_thresh = score_thresh
        self.nms_thresh = nms_thresh
        self.detections_per_img = detections_per_img
        # The mask and keypoint modules are None if the model lacks that branch. They are typed as Any so that calls,
        # which are guarded by `has_mask` and `has_keypoint`, pass type checking.
        self.mask_roi_pool: Any = mask_roi_pool
        self.mask_head: Any = mask_head
        self.mask_predictor: Any = mask_predictor
        self.keypoint_roi_pool: Any = keypoint_roi_pool
        self.keypoint_head: Any = keypoint_head
        self.keypoint_predictor: Any = keypoint_predictor

    def has_mask(self) -> bool:
        """Return whether there is a branch for masks."""
        return None not in (self.mask_roi_pool, self.mask_head, self.mask_predictor)

    def has_keypoint(self) -> bool:
        """Return whether there is a branch for keypoints."""
        return None not in (self.keypoint_roi_pool, self.keypoint_head, self.keypoint_predictor)

    def forward(
        self,
        features: Features,
        proposals: Sequence[Tensor],
        image_shapes: Sizes,
        targets: Sequence[Target] | None = None,
        limits: Sequence[Limits] | None = None,
    ) -> tuple[list[Detection], dict[str, Tensor]]:
        """Run `losses` if targets are given, and `detect` otherwise.

        Args:
            features: feature maps (N, C, H, W) by name.
            proposals: float xyxy (P, 4) for each image, in pixels of the resized image.
            image_shapes: height and width in pixels of each resized image, without padding.
            targets: the ground truth of each image, in the coordinates of the resized image; None in inference.
            limits: see `detect`.

        Returns:
            detections: a dict for each image; an empty list if targets are given.
            losses: scalars by name; empty if no targets are given.
        """
        if targets is None:
            return self.detect(features, proposals, image_shapes, limits), {}
        return [], self.losses(features, proposals, image_shapes, targets)

    def detect(
        self,
        features: Features,
        proposals: Sequence[Tensor],
        sizes: Sizes,
        limits: Sequence[Limits] | None = None,
    ) -> list[Detection]:
        """Find the objects of each image.

        Args:
            features: feature maps (N, C, H, W) by name.
            proposals: float xyxy (P, 4) for each image, in pixels of the resized image.
            sizes: height and width in pixels of each resized image, without padding.
            limits: filters for the detections of each image, applied before masks and keypoints are computed; None
                keeps all.

        Returns:
            A dict for each image, as in `Detector.predict`, but in the coordinates of the resized image and with
            box-relative masks (N, 1, M, M).
        """
        logits, codes = self._classify(features, proposals, sizes)
        found = within(self._choose(logits.softmax(dim=-1), codes, proposals, sizes, limits), limits)
        kept = [d["boxes"] for d in found]
        counts = [len(b) for b in kept]
        if self.has_mask():
            labels = torch.cat([d["labels"] for d in found])
            masks = mask_probabilities(self._masks(features, kept, sizes), labels)
            for detection, part in zip(found, torch.split(masks, counts), strict=True):
                detection["masks"] = part
        if self.has_keypoint():
            points, scores = locate_keypoints(self._heatmaps(features, kept, sizes), torch.cat(kept))
            for i, parts in enumerate(zip(torch.split(points, counts), torch.split(scores, counts), strict=True)):
                found[i]["keypoints"], found[i]["keypoints_scores"] = parts
        return found

    def losses(
        self, features: Features, proposals: Sequence[Tensor], sizes: Sizes, targets: Sequence[Target]
    ) -> dict[str, Tensor]:
        """Compute the losses on a random sample of the proposals and ground-truth boxes.

        Args:
            features: feature maps (N, C, H, W) by name.
            proposals: float xyxy (P, 4) for each image, in pixels of the resized image.
            sizes: height and width in pixels of each resized image, without padding.
            targets: a dict for each image, as in `Detector.losses`, but in the coordinates of the resized image.

        Returns:
            The scalars `loss_classifier` and `loss_box_reg`, plus `loss_mask` and `loss_keypoint` if those branches
            exist.

        Raises:
            InvalidArgumentError: a label is out of range, or the number of keypoints per object differs from the number
                of heatmaps.
        """
        samples = [self._sample(p, t) for p, t in zip(proposals, targets, strict=True)]
        logits, codes = self._classify(features, [s.boxes for s in samples], sizes)
        check_labels(targets, logits.shape[-1])
        losses = self._box_losses(logits, codes, samples, targets)
        objects = [s.objects() for s in samples]
        boxes, truths = [s.boxes for s in objects], [s.truths for s in objects]
        if self.has_mask():
            mask_logits = self._masks(features, boxes, sizes)
            labels = [s.labels for s in objects]
            losses["loss_mask"] = mask_loss(mask_logits, boxes, labels, truths, [t["masks"] for t in targets])
        if self.has_keypoint():
            heatmaps = self._heatmaps(features, boxes, sizes)
            points = [t["keypoints"] for t in targets]
            wrong = next((p.shape[1] for p in points if p.shape[1] != heatmaps.shape[1]), None)
            if wrong is not None:
                raise InvalidArgumentError(f"keypoints must have shape (N, {heatmaps.shape[1]}, 3), got {wrong} each")
            losses["loss_keypoint"] = keypoint_loss(heatmaps, boxes, truths, points)
        return losses

    def _classify(self, features: Features, boxes: Sequence[Tensor], sizes: Sizes) -> tuple[Tensor, Tensor]:
        """Run the box head on all images' boxes. Return logits (boxes, classes) and deltas (boxes, classes, 4)."""
        pooled = self.box_roi_pool(features, list(boxes), list(sizes))
        logits, codes = self.box_predictor(self.box_head(pooled))
        # Reshape the box deltas from (boxes, classes * 4) to (boxes, classes, 4).
        return at_least_float32(logits), codes.reshape(len(codes), codes.shape[1] // 4, 4)

    def _masks(self, features: Features, boxes: Sequence[Tensor], sizes: Sizes) -> Tensor:
        """Run the mask branch on the boxes of all images. Return logits (boxes, classes, mask height, mask width)."""
        pooled = self.mask_roi_pool(features, list(boxes), list(sizes))
        logits: Tensor = self.mask_predictor(self.mask_head(pooled))
        return logits

    def _heatmaps(self, features: Features, boxes: Sequence[Tensor], sizes: Sizes) -> Tensor:
        """Run the keypoint branch on all images' boxes. Return heatmap logits (boxes, keypoints, height, width)."""
        pooled = self.keypoint_roi_pool(features, list(boxes), list(sizes))
        logits: Tensor = self.keypoint_predictor(self.keypoint_head(pooled))
        return logits

    def _choose(
        self,
        scores: Tensor,
        codes: Tensor,
        proposals: Sequence[Tensor],
        sizes: Sizes,
        limits: Sequence[Limits] | None = None,
    ) -> list[Detection]:
        """Turn the box head's predictions into each image's detections, by score thresholding and per-class NMS.

        `scores` is (proposals, classes) and `codes` holds the box deltas (proposals, classes, 4), for the concatenated
        proposals of all images.
        """
        # The index of the image that each proposal belongs to.
        image = torch.cat([torch.full_like(p[:, 0], i, dtype=torch.int64) for i, p in enumerate(proposals)])
        region, label = torch.where(of_wanted_labels(scores, limits, image)[:, 1:] > self.score_thresh)
        label = label + 1  # Restore the class index, since the background column 0 was sliced off above.
        boxes = self.box_coder.decode(codes[region, label], torch.cat(list(proposals))[region])
        return choose(
            Candidates(boxes, scores[region, label], label, image[region]),
            sizes,
            iou_threshold=nms_threshold_of(limits, self.nms_thresh),
            limit=capacity_of(limits, self.detections_per_img),
            min_side=_MIN_SIDE,
        )

    def _sample(self, proposals: Tensor, target: Target) -> _Samples:
        """Label one image's proposals by their IoU with the ground truth, and draw a random sample for the losses.

        The ground-truth boxes are added to the proposals, so that there are positive examples even while the region
        proposal network is untrained.
        """
        boxes = torch.cat((proposals, target["boxes"]))
        matches = match(box_iou(target["boxes"], boxes), self.bg_iou_thresh, self.fg_iou_thresh)
        # `matches` holds a ground-truth box index, -1 for background, or -2 to ignore the proposal. Adding 1 turns the
        # last two into the labels 0 (background) and -1 (never sampled). Matched proposals get their box's class.
        labels = torch.where(matches >= 0, 0, matches + 1)
        labels[matches >= 0] = target["labels"][matches[matches >= 0]]
        positive, negative = sample(labels, self.batch_size_per_image, self.positive_fraction)
        drawn = positive | negative
        return _Samples(boxes[drawn], labels[drawn], matches[drawn])

    def _box_losses(
        self, logits: Tensor, codes: Tensor, samples: Sequence[_Samples], targets: Sequence[Target]
    ) -> dict[str, Tensor]:
        """Return the classification loss of all sampled proposals, and the box regression loss of the foreground ones.

        `logits` is (samples, classes), and `codes` holds the predicted box deltas (samples, classes, 4).
        """
        labels = torch.cat([s.labels for s in samples])
        objects = [s.objects() for s in samples]
        wanted = [self.box_coder.encode(t["boxes"][s.truths], s.boxes) for s, t in zip(objects, targets, strict=True)]
        predicted = at_least_float32(codes[labels > 0, labels[labels > 0]])
        box_loss = F.smooth_l1_loss(predicted, torch.cat(wanted), beta=SMOOTH_L1_BETA, reduction="sum")
        return {
            "loss_classifier": F.cross_entropy(logits, labels),
            "loss_box_reg": box_loss / len(labels),
        }
