"""Generates anchors: the reference boxes at each feature map cell that detectors predict offsets from.

Shape notation: N = images, C = channels, H and W = height and width of a feature map, K = anchors at each cell,
A = anchors of all maps.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor, nn

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.detection._kept import Kept
from zoofleet.models.detection.image_list import ImageList
from zoofleet.models.ops._cuda import upload

__all__ = ["AnchorGenerator", "DefaultBoxGenerator", "by_anchor"]

_anchors: Final = Kept(16)
"""Cached anchors for the most recent input sizes. The anchors for 1333 x 1333 pixels take 7 MB."""


def by_anchor(values: Tensor, columns: int) -> Tensor:
    """Reshape a head's output to one row per anchor, ordered by row, column and anchor, as the anchors are.

    Below, N is the number of images, H and W are the feature map's size, and K is the number of anchors per position.

    Args:
        values: (N, K * columns, H, W).
        columns: number of values per anchor.

    Returns:
        (N, H * W * K, columns).
    """
    return values.permute(0, 2, 3, 1).reshape(values.shape[0], -1, columns)


class _Generator(nn.Module):
    """Base class of the anchor generators. All images of a batch get the same boxes, which a subclass defines."""

    @abstractmethod
    def num_anchors_per_location(self) -> list[int]:
        """Return the number of boxes per spatial position, for each feature map."""

    @abstractmethod
    def _definition(self) -> str:
        """Return the generator's settings, such as its sizes and aspect ratios, as a string to cache anchors by."""

    @abstractmethod
    def _lay(self, index: int, cells: tuple[int, int], size: tuple[int, int], device: torch.device) -> Tensor:
        """Return the anchors of one feature map, as float32 x0, y0, x1, y1 in pixels of the resized image.

        The shape is (H, W, K, 4), for a map of H x W positions with K anchors at each.

        Args:
            index: the map's position among the maps.
            cells: rows H and columns W of the map.
            size: height and width of the batch in pixels.
            device: the device to create the boxes on.
        """

    def forward(self, image_list: ImageList, feature_maps: Sequence[Tensor]) -> list[Tensor]:
        """Generate the boxes of all feature maps.

        Args:
            image_list: the batch that the maps were computed from.
            feature_maps: (N, C, H, W) each, as many as the generator is configured for.

        Returns:
            The same tensor for each image: float32 xyxy (A, 4) in pixels of the resized image, ordered by map, row,
            column and anchor within the cell. It is cached for later batches of this size, so do not modify it.

        Raises:
            InvalidArgumentError: the number of feature maps does not match the configuration.
        """
        maps = len(self.num_anchors_per_location())
        if len(feature_maps) != maps:
            raise InvalidArgumentError(
                f"anchors are defined for {maps} feature maps, the backbone gave {len(feature_maps)}"
            )
        cells = tuple((fmap.shape[-2], fmap.shape[-1]) for fmap in feature_maps)
        size, device = image_list.size, feature_maps[0].device

        def lay() -> Tensor:
            return torch.cat([self._lay(i, each, size, device).reshape(-1, 4) for i, each in enumerate(cells)])

        boxes = _anchors.get((type(self), self._definition(), cells, size), feature_maps[0], lay)
        return [boxes] * len(image_list.image_sizes)


class AnchorGenerator(_Generator):
    """Generates anchors of several sizes and aspect ratios, centered on each cell's top left corner.

    Within a cell anchors are ordered by ratio, then by size. Source: Ren et al., "Faster R-CNN", arXiv:1506.01497,
    section 3.1.1.

    Args:
        sizes: for each feature map, the anchor sizes (square root of the area) in pixels. A single number gives that
            map one size.
        aspect_ratios: for each feature map, the anchors' height-to-width ratios. A flat sequence of numbers applies to
            every map.

    Raises:
        InvalidArgumentError: `sizes` is empty, or `sizes` and `aspect_ratios` differ in length.
    """

    def __init__(
        self,
        sizes: Sequence[Sequence[float] | float] = ((128, 256, 512),),
        aspect_ratios: Sequence[Sequence[float] | float] = ((0.5, 1.0, 2.0),),
    ) -> None:
        super().__init__()
        self.sizes = [(s,) if isinstance(s, int | float) else tuple(s) for s in sizes]
        shared = [ratio for ratio in aspect_ratios if isinstance(ratio, int | float)]
        each = [shared] * len(self.sizes) if shared else aspect_ratios
        self.aspect_ratios: list[tuple[float, ...]] = [tuple(ratios) for ratios in each]  # type: ignore[arg-type]
        if not self.sizes or len(self.sizes) != len(self.aspect_ratios):
            raise InvalidArgumentError(
                f"sizes and aspect_ratios must have one sequence per feature map; got {len(self.sizes)} and "
                f"{len(self.aspect_ratios)}"
            )

    def num_anchors_per_location(self) -> list[int]:
        """Return the number of anchors per spatial position, for each feature map."""
        return [len(s) * len(r) for s, r in zip(self.sizes, self.aspect_ratios, strict=True)]

    def _definition(self) -> str:
        return repr((self.sizes, self.aspect_ratios))

    def _lay(self, index: int, cells: tuple[int, int], size: tuple[int, int], device: torch.device) -> Tensor:
        (rows, columns), (height, width) = cells, size
        x = torch.arange(columns, device=device) * (width // columns)
        y = torch.arange(rows, device=device) * (height // rows)
        corner_y, corner_x = torch.meshgrid(y, x, indexing="ij")
        # Each cell's top left corner as x, y, x, y in pixels: (rows, columns, 4).
        corners = torch.stack((corner_x, corner_y, corner_x, corner_y), dim=-1)
        # Shift the origin-centered anchors to every cell: (rows, columns, anchors per cell, 4).
        return corners[:, :, None] + upload(self._around_origin(index), device)

    def _around_origin(self, index: int) -> Tensor:
        """Return one anchor per aspect ratio and size of feature map `index`, centered on (0, 0).

        The result is float32 (anchors, 4): x0, y0, x1, y1, rounded to whole pixels.
        """
        size = torch.tensor(self.sizes[index], dtype=torch.float32)
        root = torch.tensor(self.aspect_ratios[index], dtype=torch.float32).sqrt()
        w = (1 / root[:, None] * size).flatten()
        h = (root[:, None] * size).flatten()
        return (torch.stack((-w, -h, w, h), dim=1) / 2).round()

    def extra_repr(self) -> str:
        """Return the sizes and aspect ratios for the module's `repr`."""
        return f"sizes={self.sizes}, aspect_ratios={self.aspect_ratios}"


class DefaultBoxGenerator(_Generator):
    """Generates SSD's default boxes (anchors), centered in each cell.

    Source: Liu et al., "SSD: Single Shot MultiBox Detector", arXiv:1512.02325, section 2.2. Sizes are fractions of the
    image's height and width.

    Args:
        aspect_ratios: for each feature map, the aspect ratios other than 1. Each ratio r adds boxes for r and 1 / r.
        min_ratio: size of the first map's boxes.
        max_ratio: size of the last map's boxes. The sizes in between are evenly spaced, and a final 1 is appended.
        scales: explicit sizes, one per map plus one more. Overrides `min_ratio` and `max_ratio`.
        steps: stride of each map in pixels; None for the image size divided by the map size.
        clip: whether to limit the width and height of the boxes to the image's.

    Raises:
        InvalidArgumentError: `aspect_ratios` is empty, or `steps` or `scales` has the wrong length.
    """

    def __init__(
        self,
        aspect_ratios: Sequence[Sequence[float]],
        min_ratio: float = 0.15,
        max_ratio: float = 0.9,
        scales: Sequence[float] | None = None,
        steps: Sequence[float] | None = None,
        clip: bool = True,
    ) -> None:
        super().__init__()
        maps = len(aspect_ratios)
        if not maps:
            raise InvalidArgumentError("aspect_ratios must have one sequence per feature map; got none")
        if steps is not None and len(steps) != maps:
            raise InvalidArgumentError(f"steps needs {maps} values, one for each feature map; got {steps}")
        if scales is not None and len(scales) != maps + 1:
            raise InvalidArgumentError(f"scales needs {maps + 1} values, one more than maps; got {scales}")
        if scales is None:
            step = (max_ratio - min_ratio) / max(maps - 1, 1)
            scales = [min_ratio + step * k for k in range(maps)] + [1.0]
        self.aspect_ratios = aspect_ratios
        self.min_ratio = min_ratio
        self.max_ratio = max_ratio
        self.scales = list(scales)
        self.steps = steps
        self.clip = clip

    def num_anchors_per_location(self) -> list[int]:
        """Return the number of default boxes per spatial position, for each feature map."""
        return [2 + 2 * len(ratios) for ratios in self.aspect_ratios]

    def _definition(self) -> str:
        return repr((self.aspect_ratios, self.scales, self.steps, self.clip))

    def _lay(self, index: int, cells: tuple[int, int], size: tuple[int, int], device: torch.device) -> Tensor:
        (rows, columns), (height, width) = cells, size
        # The number of cells that span the image vertically and horizontally, used below to express cell centers as
        # fractions of the image. With explicit strides (`steps`), it is image size / stride, which can be fractional.
        down, across = (height / self.steps[index], width / self.steps[index]) if self.steps else (rows, columns)
        y = (torch.arange(rows, dtype=torch.float32, device=device) + 0.5) / down
        x = (torch.arange(columns, dtype=torch.float32, device=device) + 0.5) / across
        center_y, center_x = torch.meshgrid(y, x, indexing="ij")
        centers = torch.stack((center_x, center_y), dim=-1)[:, :, None]  # (rows, columns, 1, 2)
        half = self._shapes(index).to(device) / 2  # Half widths and heights: (boxes per cell, 2).
        boxes = torch.cat((centers - half, centers + half), dim=-1)  # (rows, columns, boxes per cell, 4)
        return boxes * torch.tensor((width, height, width, height), device=device)

    def _shapes(self, index: int) -> Tensor:
        """Return the width and height of each default box in one cell of feature map `index`.

        The result is float32 (boxes per cell, 2), in fractions of the image's width and height.
        """
        scale = self.scales[index]
        between = math.sqrt(scale * self.scales[index + 1])
        shapes = [(scale, scale), (between, between)]
        for ratio in self.aspect_ratios[index]:
            root = math.sqrt(ratio)
            shapes += [(scale * root, scale / root), (scale / root, scale * root)]
        made = torch.tensor(shapes, dtype=torch.float32)
        return made.clamp(0, 1) if self.clip else made
