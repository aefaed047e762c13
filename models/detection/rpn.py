"""The region proposal network (RPN), which runs on the maps of a feature pyramid.

Source: Ren et al., "Faster R-CNN", arXiv:1506.01497, section 3.1.

Shape notation: N = images, C = channels, H and W = height and width of a feature map, K = anchors at each cell,
A = anchors of all maps, T = best anchors of all maps, G = ground-truth boxes of an image, P = proposals of an image.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from zoofleet.models._layers import Conv2dNormActivation
from zoofleet.models.detection._boxes import (
    SMOOTH_L1_BETA,
    BoxCoder,
    at_least_float32,
    keep_best_anchors,
    match,
    sample,
)
from zoofleet.models.detection._init import normal_init
from zoofleet.models.detection._options import check_counts, check_fractions
from zoofleet.models.detection._selection import Candidates, choose
from zoofleet.models.detection.anchor_utils import AnchorGenerator, by_anchor
from zoofleet.models.detection.image_list import ImageList
from zoofleet.models.detection.transform import Target
from zoofleet.models.ops import box_iou

__all__ = ["AnchorGenerator", "RPNHead", "RegionProposalNetwork"]

_MIN_SIDE = 1e-3
"""Minimum width and height of a proposal in pixels, as in torchvision. Drops boxes that are empty after clipping."""


class RPNHead(nn.Module):
    """Computes objectness and box deltas of every anchor, with convolutions that all feature maps share.

    Args:
        in_channels: channels of each map.
        num_anchors: anchors at each cell.
        conv_depth: number of 3 x 3 convolutions before the two outputs.
    """

    def __init__(self, in_channels: int, num_anchors: int, conv_depth: int = 1) -> None:
        super().__init__()
        self.conv = nn.Sequential(
            *(Conv2dNormActivation(in_channels, in_channels, norm_layer=None) for _ in range(conv_depth))
        )
        self.cls_logits = nn.Conv2d(in_channels, num_anchors, 1)
        self.bbox_pred = nn.Conv2d(in_channels, num_anchors * 4, 1)
        normal_init(self)

    def forward(self, maps: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        """Return a list of objectness logits and a list of box deltas, each with one tensor per feature map.

        A map (N, C, H, W) with K anchors per position gives logits (N, K, H, W) and deltas (N, K * 4, H, W).
        """
        hidden = [self.conv(x) for x in maps]
        return [self.cls_logits(x) for x in hidden], [self.bbox_pred(x) for x in hidden]


class RegionProposalNetwork(nn.Module):
    """Proposes boxes that may hold an object of any class.

    Args:
        anchor_generator: generates the anchors for the feature maps.
        head: turns the list of feature maps (N, C, H, W) into logits of objectness (N, K, H, W) and box deltas
            (N, K * 4, H, W) per map, as `RPNHead` does.
        fg_iou_thresh: minimum IoU with a ground-truth box for an anchor to count as foreground in the loss.
        bg_iou_thresh: IoU below which an anchor counts as background in the loss.
        batch_size_per_image: maximum number of anchors per image that are sampled for the loss.
        positive_fraction: maximum fraction of positives in that sample, in [0, 1].
        pre_nms_top_n: maximum number of candidates per feature map before non-maximum suppression (NMS), with the keys
            `training` and `testing`.
        post_nms_top_n: maximum number of proposals per image, with the keys `training` and `testing`.
        nms_thresh: IoU threshold for NMS among the candidates of one feature map.
        score_thresh: minimum objectness score of a proposal, in [0, 1].

    Raises:
        InvalidArgumentError: a fraction or threshold is outside [0, 1], or a count or size is not a positive integer.
    """

    def __init__(
        self,
        anchor_generator: AnchorGenerator,
        head: nn.Module,
        fg_iou_thresh: float,
        bg_iou_thresh: float,
        batch_size_per_image: int,
        positive_fraction: float,
        pre_nms_top_n: Mapping[str, int],
        post_nms_top_n: Mapping[str, int],
        nms_thresh: float,
        score_thresh: float = 0.0,
    ) -> None:
        super().__init__()
        check_fractions(
            fg_iou_thresh=fg_iou_thresh,
            bg_iou_thresh=bg_iou_thresh,
            positive_fraction=positive_fraction,
            nms_thresh=nms_thresh,
            score_thresh=score_thresh,
        )
        check_counts(batch_size_per_image=batch_size_per_image)
        for when in ("training", "testing"):
            check_counts(pre_nms_top_n=pre_nms_top_n.get(when), post_nms_top_n=post_nms_top_n.get(when))
        self.anchor_generator = anchor_generator
        self.head = head
        self.fg_iou_thresh = fg_iou_thresh
        self.bg_iou_thresh = bg_iou_thresh
        self.batch_size_per_image = batch_size_per_image
        self.positive_fraction = positive_fraction
        self.pre_nms_top_n = dict(pre_nms_top_n)
        self.post_nms_top_n = dict(post_nms_top_n)
        self.nms_thresh = nms_thresh
        self.score_thresh = score_thresh
        self.box_coder = BoxCoder()

    def forward(
        self, images: ImageList, features: dict[str, Tensor], targets: Sequence[Target] | None = None
    ) -> tuple[list[Tensor], dict[str, Tensor]]:
        """Propose boxes, and compute losses if targets are given.

        Args:
            images: the batch that the feature maps were computed from.
            features: feature maps (N, C, H, W) by name.
            targets: a dict for each image with its ground-truth `boxes`, float xyxy (G, 4) in pixels of the resized
                image; None in inference.

        Returns:
            proposals: float xyxy (P, 4) for each image, in pixels of the resized image, by descending objectness.
            losses: the scalars `loss_objectness` and `loss_rpn_box_reg`; empty in inference.
        """
        maps = list(features.values())
        logit_maps, code_maps = self.head(maps)
        anchors = self.anchor_generator(images, maps)[0]
        rows = [by_anchor(x, 1)[:, :, 0] for x in logit_maps]
        counts = [x.shape[1] for x in rows]
        logits = at_least_float32(torch.cat(rows, dim=1))  # (images, anchors of all maps)
        codes = torch.cat([by_anchor(x, 4) for x in code_maps], dim=1)  # Box deltas: (images, anchors, 4).
        # Detach, so that gradients from the RoI heads do not flow back through the proposals.
        best, levels = self._best(logits.detach(), counts, training=targets is not None)
        boxes = self.box_coder.decode(codes.detach().gather(1, best[:, :, None].expand(-1, -1, 4)), anchors[best])
        scores = logits.detach().gather(1, best).sigmoid()
        proposals = self._choose(boxes, scores, levels, images.image_sizes, training=targets is not None)
        if targets is None:
            return proposals, {}
        return proposals, self._losses(anchors, logits, codes, targets)

    def _best(self, logits: Tensor, counts: Sequence[int], *, training: bool) -> tuple[Tensor, Tensor]:
        """Select the anchors with the highest objectness in each feature map, up to `pre_nms_top_n` per map.

        Return their indices (images, selected anchors), and the feature map that each column comes from (selected
        anchors,). Below, N is the number of images and A the number of anchors of all maps.

        Args:
            logits: (N, A), the objectness of every anchor, ordered by map.
            counts: how many of the anchors belong to each map.
            training: whether to use the `training` limit of `pre_nms_top_n` instead of `testing`.
        """
        most = self.pre_nms_top_n["training" if training else "testing"]
        best, levels, start = [], [], 0
        for level, (count, part) in enumerate(zip(counts, torch.split(logits, list(counts), dim=1), strict=True)):
            # Adding `start` converts indices within this map to indices into the anchors of all maps.
            best.append(part.topk(min(most, count), dim=1).indices + start)
            levels.append(torch.full_like(best[-1][0], level))
            start += count
        return torch.cat(best, dim=1), torch.cat(levels)

    def _choose(
        self, boxes: Tensor, scores: Tensor, levels: Tensor, sizes: Sequence[tuple[int, int]], *, training: bool
    ) -> list[Tensor]:
        """Clip and filter the candidate boxes, apply NMS, and return each image's best ones as its proposals.

        `boxes` is (images, candidates, 4), and `scores` is (images, candidates). `levels` (candidates,) holds the
        feature pyramid level of each candidate, because NMS runs separately for each level.
        """
        images = torch.arange(len(sizes), device=scores.device)[:, None].expand_as(scores)
        found = choose(
            Candidates(boxes.flatten(0, 1), scores.flatten(), levels.repeat(len(sizes)), images.flatten()),
            sizes,
            iou_threshold=self.nms_thresh,
            limit=self.post_nms_top_n["training" if training else "testing"],
            min_side=_MIN_SIDE,
            min_score=self.score_thresh,
        )
        return [detection["boxes"] for detection in found]

    def _losses(self, anchors: Tensor, logits: Tensor, codes: Tensor, targets: Sequence[Target]) -> dict[str, Tensor]:
        """Return the objectness and box regression losses on a random sample of anchors (Faster R-CNN, section 3.1.2).

        `anchors` is (anchors, 4), `logits` is (images, anchors), and `codes` holds the box deltas (images, anchors, 4).
        """
        objects, sampled, wanted = [], [], []
        for target in targets:
            iou = box_iou(target["boxes"], anchors)
            matches = match(iou, self.bg_iou_thresh, self.fg_iou_thresh)
            matches = keep_best_anchors(matches, iou)
            # `matches` holds a ground-truth box index, -1 for background, or -2 to ignore the anchor. Convert these to
            # the labels 1 (object), 0 (background) and -1 (ignored).
            labels = torch.where(matches >= 0, 1, matches + 1)
            positive, negative = sample(labels, self.batch_size_per_image, self.positive_fraction)
            objects.append(positive)
            sampled.append(positive | negative)
            wanted.append(self.box_coder.encode(target["boxes"][matches[positive]], anchors[positive]))
        positives, drawn = torch.stack(objects), torch.stack(sampled)  # Boolean masks: (images, anchors).
        predicted = at_least_float32(codes[positives])
        box_loss = F.smooth_l1_loss(predicted, torch.cat(wanted), beta=SMOOTH_L1_BETA, reduction="sum")
        return {
            "loss_objectness": F.binary_cross_entropy_with_logits(logits[drawn], positives[drawn].to(logits)),
            "loss_rpn_box_reg": box_loss / drawn.sum(),
        }
