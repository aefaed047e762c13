"""Mask postprocessing and the mask loss of Mask R-CNN.

Source: He et al., "Mask R-CNN", arXiv:1703.06870, section 3.

Shape notation: N = boxes of all images, Ni = boxes of image i, Gi = ground-truth objects of image i, C = classes,
M = height and width of a mask within its box, H and W = height and width in pixels of an image.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from zoofleet.models.detection._boxes import at_least_float32
from zoofleet.models.ops import roi_align
from zoofleet.models.ops._masks import pasted_extents

__all__ = ["mask_loss", "mask_probabilities", "paste_masks"]


def mask_probabilities(logits: Tensor, labels: Tensor) -> Tensor:
    """Return the mask probabilities (N, 1, M, M) for the class of each box.

    Args:
        logits: (N, C, M, M), a mask of every class for each box.
        labels: int64 (N,) in [0, C), the class of each box.
    """
    rows = torch.arange(len(labels), device=labels.device)
    return at_least_float32(logits[rows, labels]).sigmoid()[:, None]  # (boxes, 1, mask height, mask width)


def mask_loss(
    logits: Tensor,
    proposals: Sequence[Tensor],
    labels: Sequence[Tensor],
    truths: Sequence[Tensor],
    masks: Sequence[Tensor],
) -> Tensor:
    """Return the mean binary cross-entropy between predicted masks and cropped ground-truth masks, as a scalar.

    Args:
        logits: (N, C, M, M), one mask per class for the proposals of all images.
        proposals: float xyxy (Ni, 4) for each image, N in all.
        labels: int64 (Ni,) for each image, the class of each proposal in [0, C).
        truths: int64 (Ni,) for each image, the index into `masks` of each proposal's matched object.
        masks: uint8 (Gi, H, W) for each image, 0 or 1.
    """
    if logits.shape[0] == 0:
        return logits.sum() * 0  # a zero loss that still gives every parameter a gradient
    size = (logits.shape[-1], logits.shape[-1])
    wanted = torch.cat(
        [
            _crop(true, boxes, index, size)
            for true, boxes, index in zip(masks, proposals, truths, strict=True)
            if len(boxes)
        ]
    )
    classes = torch.cat(list(labels))
    rows = torch.arange(len(classes), device=classes.device)
    return F.binary_cross_entropy_with_logits(at_least_float32(logits[rows, classes]), wanted)


def _crop(masks: Tensor, boxes: Tensor, index: Tensor, size: tuple[int, int]) -> Tensor:
    """Return the mask training targets (boxes, *size) of one image: each box's crop of its ground-truth mask.

    `masks` is (objects, H, W), `boxes` is (boxes, 4), and `index` (boxes,) selects the mask to crop for each box.
    """
    rois = torch.cat((index[:, None].to(boxes), boxes), dim=1)  # (boxes, 5): mask index, x0, y0, x1, y1
    return roi_align(masks[:, None].to(boxes), rois, size, 1.0)[:, 0]


def paste_masks(masks: Tensor, boxes: Tensor, size: tuple[int, int]) -> Tensor:
    """Resize masks bilinearly to their boxes, and paste them into images of zeros.

    Args:
        masks: float (N, 1, M, M), probabilities within the box.
        boxes: float xyxy (N, 4), in pixels of the image.
        size: height and width of the image in pixels.

    Returns:
        Probabilities (N, 1, H, W), of the dtype of the masks.
    """
    side = masks.shape[-1]
    # The first column, first row, last column and last row of the image that each mask covers: (masks, 4).
    extents = pasted_extents(boxes, side)
    # The (x, y) of the first and last pixel that each mask covers. An inverted box covers one pixel.
    first, last = extents[:, :2], torch.maximum(extents[:, :2], extents[:, 2:])
    # Clip each mask's pixel range to the image. One `tolist` call copies all ranges from the device at once.
    border = extents.new_tensor((size[1], size[0]) * 2)
    parts = torch.cat((first, last + 1), dim=1).clamp(min=0).minimum(border).tolist()
    pasted = masks.new_zeros(len(masks), 1, *size)
    # Resize and paste one mask at a time, only within its box. Resizing all masks in one batched matrix product would
    # have to compute every pixel of the image for each mask, which takes twice as long.
    for i, (left, top, right, bottom) in enumerate(parts):
        # Mask cells per image pixel, for x and y. The + 2 is the mask's border of one zero on each side.
        scale = (side + 2) / (last[i] - first[i] + 1)
        # Interpolation matrix for x: (right - left, side).
        across = _resampling(left, right, first[i, 0], scale[0], side)
        # Interpolation matrix for y: (bottom - top, side).
        down = _resampling(top, bottom, first[i, 1], scale[1], side)
        # Resize the mask as down @ mask @ across.T, in float64 for reproducibility. Products of float32 values are
        # exact in float64, and each sum has at most two nonzero terms, so the result does not depend on summation order
        # or fused multiply-adds. A pixel near the mask threshold therefore gets the same value on every machine, and
        # the same as in the native kernel `paste_masks_to_rle`.
        rows = (down.double() @ masks[i, 0].double()).to(masks.dtype)  # (bottom - top, side)
        pasted[i, 0, top:bottom, left:right] = rows.double() @ across.double().T
    return pasted


def _resampling(begin: int, end: int, first: Tensor, scale: Tensor, side: int) -> Tensor:
    """Return the matrix (end - begin, side) that linearly interpolates a mask at the pixels [begin, end) of one axis.

    Args:
        begin: the first pixel.
        end: the pixel after the last.
        first: int64 scalar, the pixel at which the mask starts, including its padding of one zero on each side.
        scale: float scalar, mask cells per pixel.
        side: size of the mask without the padding, which needs no weights.
    """
    pixel = torch.arange(begin, end, device=first.device)
    # The position of each image pixel's center in the zero-padded mask, in mask cells.
    source = (pixel - first + 0.5) * scale - 0.5
    sample = torch.arange(1, side + 1, device=first.device)
    # Linear interpolation weights: 1 - the distance from each pixel to each mask cell, or 0 beyond a distance of 1.
    return (1 - (source[:, None] - sample).abs()).clamp(min=0)
