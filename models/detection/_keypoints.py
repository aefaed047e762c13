"""Keypoint decoding from heatmaps, and the keypoint loss of Mask R-CNN.

Source: He et al., "Mask R-CNN", arXiv:1703.06870, section 5.

Shape notation: N = boxes of all images, Ni = boxes of image i, Gi = ground-truth objects of image i, K = keypoints of
an object, M = height and width of a heatmap, H and W = height and width in pixels of a box.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from zoofleet.models.detection._boxes import at_least_float32

__all__ = ["keypoint_loss", "locate_keypoints"]


def locate_keypoints(heatmaps: Tensor, boxes: Tensor) -> tuple[Tensor, Tensor]:
    """Resize each heatmap to its box, and return the position of its maximum.

    Args:
        heatmaps: logits (N, K, M, M).
        boxes: float xyxy (N, 4), in pixels.

    Returns:
        keypoints: float (N, K, 3), x and y in pixels, and visibility, which is always 1.
        scores: float (N, K), the logits at these points.
    """
    heatmaps = at_least_float32(heatmaps)
    extent = (boxes[:, 2:] - boxes[:, :2]).clamp(min=1)  # Each box's width and height in pixels: (boxes, 2).
    pixels = extent.ceil().long()
    peaks = heatmaps.new_zeros((*heatmaps.shape[:2], 2))
    scores = heatmaps.new_zeros(heatmaps.shape[:2])
    # Resize each box's heatmaps to the size of that box. Boxes differ in size, so this needs a loop; `tolist` copies
    # all sizes from the device at once. The bicubic resize is done with one matrix product per axis, which is more than
    # twice as fast as `interpolate`. Autocast is off because it would lower the precision of those products.
    with torch.autocast(heatmaps.device.type, enabled=False):
        for i, (width, height) in enumerate(pixels.tolist()):
            # Interpolation matrices for x and y: (width, heatmap side) and (height, heatmap side).
            across, down = (_resampling(heatmaps, length) for length in (width, height))
            stretched = down @ (heatmaps[i] @ across.T)  # (keypoints, height, width)
            scores[i], position = stretched.flatten(1).max(dim=1)  # Each heatmap's maximum and its flat index.
            peaks[i, :, 0] = position % width
            peaks[i, :, 1] = position // width
    # Convert each peak from a pixel of the resized heatmap to x and y in the image: (boxes, keypoints, 2).
    places = (peaks + 0.5) * (extent / pixels)[:, None] + boxes[:, None, :2]
    return torch.cat((places, torch.ones_like(places[..., :1])), dim=-1), scores


def _resampling(heatmaps: Tensor, length: int) -> Tensor:
    """Return the matrix that resizes one axis of square heatmaps to `length` by bicubic interpolation.

    For heatmaps (..., side, side), it has the shape (length, side), and `matrix @ heatmap` resizes the height.
    """
    side = heatmaps.shape[-1]
    cells = torch.eye(side, dtype=heatmaps.dtype, device=heatmaps.device)
    return F.interpolate(cells[None, None], (length, side), mode="bicubic", align_corners=False)[0, 0]


def keypoint_loss(
    logits: Tensor, proposals: Sequence[Tensor], truths: Sequence[Tensor], keypoints: Sequence[Tensor]
) -> Tensor:
    """Return the mean cross-entropy between the heatmaps and the cells of the visible keypoints, as a scalar.

    Args:
        logits: (N, K, M, M), the heatmaps of the proposals of all images.
        proposals: float xyxy (Ni, 4) for each image, N in all.
        truths: int64 (Ni,) for each image, the index into `keypoints` of each proposal's matched object.
        keypoints: float (Gi, K, 3) for each image, x, y and visibility, which is 0 for points to ignore.
    """
    side = logits.shape[-1]
    # The ground-truth x, y and visibility for each proposal: (proposals, keypoints, 3).
    true = torch.cat([points[index] for points, index in zip(keypoints, truths, strict=True)])
    cells, counted = _cells(true, torch.cat(list(proposals)), side)
    if not counted.any():
        return logits.sum() * 0  # a zero loss that still gives every parameter a gradient
    return F.cross_entropy(at_least_float32(logits.flatten(2)[counted]), cells[counted])


def _cells(keypoints: Tensor, boxes: Tensor, side: int) -> tuple[Tensor, Tensor]:
    """Divide each box into a `side` x `side` grid, and find the grid cell that each of its keypoints falls in.

    `keypoints` is (boxes, keypoints, 3): x, y and visibility. Return two tensors (boxes, keypoints): the cell's index,
    row * side + column, and whether the keypoint is visible and inside the box.
    """
    places = keypoints[..., :2]
    start, end = boxes[:, None, :2], boxes[:, None, 2:]  # Top left and bottom right corners: (boxes, 1, 2) each.
    # Each keypoint's grid column and row: (boxes, keypoints, 2).
    cell = ((places - start) * (side / (end - start))).floor().long()
    cell = torch.where(places == end, side - 1, cell)  # put points on the right or bottom edge in the last grid cell
    inside = ((cell >= 0) & (cell < side)).all(dim=-1)
    return cell[..., 1] * side + cell[..., 0], inside & (keypoints[..., 2] > 0)
