"""From scored candidates to detections, for all images of a batch and all classes at once.

Letters in shapes: N images, A anchors, of which Ai are of feature map i, C classes, T best anchors or pairs of a map,
K candidates of all images.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.detection._boxes import at_least_float32
from zoofleet.models.detection._kept import constant
from zoofleet.models.detection.transform import Detection
from zoofleet.models.ops._kernels import padded_nms

__all__ = ["Candidates", "Limits", "best_of_classes", "best_of_maps", "choose", "of_wanted_labels", "within"]


@dataclass(frozen=True, slots=True)
class Limits:
    """Which of the detections of an image are needed; all, unless something is given.

    Attributes:
        score_threshold: least score, in [0, 1].
        max_detections: greatest number, at least 0; those of the highest scores are taken.
        labels: the wanted labels; None for all. Others are dropped before any limit on the number applies, including
            the detector's own.
        nms_threshold: replaces the detector's own IoU threshold. The images of a batch must agree on it.
        capacity: raises the detector's own limit on detections to this number, and a one-stage detector's candidates
            in proportion. The largest capacity of a batch applies to all of its images.
    """

    score_threshold: float = 0.0
    max_detections: int = sys.maxsize
    labels: tuple[int, ...] | None = None
    nms_threshold: float | None = None
    capacity: int = 0


@dataclass(frozen=True, slots=True)
class Candidates:
    """Boxes that may become detections, of all images of a batch.

    Attributes:
        boxes: float xyxy (K, 4), in pixels of the batch.
        scores: float (K,).
        labels: int64 (K,); boxes of different labels do not suppress each other.
        images: int64 (K,), the position of each box's image in the batch.
    """

    boxes: Tensor
    scores: Tensor
    labels: Tensor
    images: Tensor


def choose(
    candidates: Candidates,
    sizes: Sequence[tuple[int, int]],
    *,
    iou_threshold: float,
    limit: int,
    min_side: float | None = None,
    min_score: float | None = None,
) -> list[Detection]:
    """Clip boxes to their images, suppress those that better ones of their label overlap, and keep the best.

    Args:
        candidates: the candidates of all images.
        sizes: height and width in pixels of each image within the batch.
        iou_threshold: overlap (IoU) above which the weaker of two boxes of one label and image goes.
        limit: greatest number of detections of an image.
        min_side: least length in pixels of both sides of a clipped box; None for any length.
        min_score: minimum score; None for any score.

    Returns:
        `boxes`, `labels` and `scores` of each image, by descending score.
    """
    borders = constant([(w, h, w, h) for h, w in sizes], candidates.boxes)  # (N, 4)
    clipped = torch.minimum(candidates.boxes.clamp(min=0), borders[candidates.images])  # (K, 4)
    scores, images = candidates.scores, candidates.images
    # Unwanted candidates are masked rather than removed, since each removal is a host synchronization.
    wanted = torch.ones_like(images, dtype=torch.bool) if min_score is None else scores >= min_score
    if min_side is not None:
        wanted = wanted & (clipped[:, 2:] - clipped[:, :2] >= min_side).all(dim=1)
    # A group for each label and image, so that one pass serves them all. An unwanted box is alone in its group.
    alone = -1 - torch.arange(images.shape[0], device=images.device)
    kept = padded_nms(
        clipped, scores, torch.where(wanted, candidates.labels * len(sizes) + images, alone), iou_threshold
    )
    owners = torch.where((kept >= 0) & wanted[kept], images[kept], len(sizes))  # the rest is sorted to the end
    counts = owners.new_zeros(len(sizes) + 1).index_add(0, owners, torch.ones_like(owners)).tolist()
    order = kept[owners.argsort(stable=True)]  # by image, and still by falling score within each
    if max(counts[:-1], default=0) > limit:
        order = torch.cat([part[:limit] for part in torch.split(order, counts)[:-1]])
    counts = [min(count, limit) for count in counts[:-1]]
    best = order[: sum(counts)]
    # Copies, since autograd does not let callers change the views of a split in place.
    split: Any = torch.split_with_sizes_copy  # its stub lacks the return type
    parts = (split(values[best], counts) for values in (clipped, candidates.labels, scores))
    return [dict(zip(("boxes", "labels", "scores"), each, strict=True)) for each in zip(*parts, strict=True)]


def nms_threshold_of(limits: Sequence[Limits] | None, own: float) -> float:
    """Return the IoU threshold of a batch, or raise InvalidArgumentError if its images ask for different ones."""
    first, *others = {own if limit.nms_threshold is None else limit.nms_threshold for limit in limits or [Limits()]}
    if others:
        raise InvalidArgumentError(f"the limits have the nms_threshold {first} and {others[0]}; accepted: one value")
    return first


def capacity_of(limits: Sequence[Limits] | None, own: int) -> int:
    """Return how many detections of each image a detector keeps, given its own limit."""
    return max([own, *(limit.capacity for limit in limits or ())])


def of_wanted_labels(values: Tensor, limits: Sequence[Limits] | None, images: Tensor | None = None) -> Tensor:
    """Return scores or logits with -inf for the classes that an image's limits exclude.

    Args:
        values: (N, A, C), or (K, C) with `images`.
        limits: the limits of each image; None for none.
        images: int64 (K,), the position of each row's image in the batch.
    """
    if limits is None or all(limit.labels is None for limit in limits):
        return values
    classes = range(values.shape[-1])
    wanted = (classes if limit.labels is None else set(limit.labels) for limit in limits)
    bias = torch.stack([constant([0 if c in labels else -math.inf for c in classes], values) for labels in wanted])
    return values + (bias[:, None] if images is None else bias[images])


def within(detections: Sequence[Detection], limits: Sequence[Limits] | None) -> list[Detection]:
    """Return the detections of each image that its limits let through, in new dicts.

    Args:
        detections: `scores` (N,) by descending value, and other tensors (N, ...), of each image.
        limits: the limits of each image; None for none.
    """
    if limits is None:
        return list(detections)
    scores = pad_sequence([each["scores"] for each in detections], batch_first=True, padding_value=-math.inf)  # (N, K)
    is_above = scores >= constant([limit.score_threshold for limit in limits], scores)[:, None]
    kept = []
    for detection, above, limit in zip(detections, is_above.sum(dim=1).tolist(), limits, strict=True):
        count = min(above, limit.max_detections)
        kept.append({name: each[:count] if count < each.shape[0] else each for name, each in detection.items()})
    return kept


def best_of_classes(scores: Tensor, *, count: int, threshold: float) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Find the best anchors for each class in each image.

    Args:
        scores: (N, A, C).
        count: greatest number of anchors of a class in an image.
        threshold: scores must be above this.

    Returns:
        images, anchors, labels: int64 (K,), positions in the three dimensions of `scores`, by image.
        scores: float (K,).
    """
    images, anchors, classes = scores.shape
    # Sorting each class is what takes long, and where objects are few none has too many. If all together have more
    # than would fill each, one certainly has, and they need not even be listed. On a GPU, sorting is cheaper
    # than the host synchronizations of these checks.
    if not scores.is_cuda and int((above := scores > threshold).count_nonzero()) <= images * classes * count:
        image, anchor, label = torch.where(above)
        if int((image * classes + label).bincount(minlength=1).max()) <= count:
            return image, anchor, label, scores[image, anchor, label]
    top, index = scores.transpose(1, 2).topk(min(count, anchors), dim=2)  # (N, C, T)
    image, label, rank = torch.where(top > threshold)
    return image, index[image, label, rank], label, top[image, label, rank]


def best_of_maps(
    logits: Sequence[Tensor], qualities: Sequence[Tensor] | None, *, count: int, threshold: float
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Find the best pairs of an anchor and a class in each feature map of each image.

    A pair's score is the sigmoid of its logit or, with qualities, the root of its product with the anchor's quality.

    Args:
        logits: (N, Ai, C) for each map.
        qualities: logits (N, Ai) of the anchors' qualities for each map; None where anchors have none.
        count: greatest number of pairs of a map in an image.
        threshold: scores must be above this.

    Returns:
        images, anchors, labels: int64 (K,), by image; anchors are counted through all maps.
        scores: float (K,).
    """
    scores, anchors, labels, start = [], [], [], 0
    for i, logit in enumerate(logits):
        quality = None if qualities is None else qualities[i]
        score, anchor, label = _best_of_map(logit, quality, count)  # (N, T) each
        scores.append(score)
        anchors.append(anchor + start)
        labels.append(label)
        start += logit.shape[1]
    score, anchor, label = torch.cat(scores, dim=1), torch.cat(anchors, dim=1), torch.cat(labels, dim=1)
    image, rank = torch.where(score > threshold)
    return image, anchor[image, rank], label[image, rank], score[image, rank]


def _best_of_map(logits: Tensor, quality: Tensor | None, count: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return scores, anchors and labels, (N, T) each, of the best pairs of one map's logits (N, Ai, C)."""
    classes = logits.shape[2]
    # The best pairs belong to the anchors with the best classes: the sigmoid of nearly all others is never needed.
    best = _score(logits.amax(dim=2), quality)  # (N, A)
    top = best.topk(min(count, logits.shape[1]), dim=1).indices  # (N, T)
    chosen = logits.gather(1, top[:, :, None].expand(-1, -1, classes))  # (N, T, C)
    scores = _score(chosen, None if quality is None else quality.gather(1, top)[:, :, None]).flatten(1)  # (N, T * C)
    score, pair = scores.topk(min(count, scores.shape[1]), dim=1)
    return score, top.gather(1, pair // classes), pair % classes


def _score(logits: Tensor, quality: Tensor | None) -> Tensor:
    """Return the sigmoid of logits or, with logits of quality, the root of its product with their sigmoid."""
    scores = at_least_float32(logits).sigmoid()
    return scores if quality is None else (scores * at_least_float32(quality).sigmoid()).sqrt()
