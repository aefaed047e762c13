"""Resizes and pads images into a detector's input batch, and maps detections back to the original image coordinates.

Shape notation: N = images of a batch or objects of an image, C = channels, H and W = height and width in pixels,
M = height and width of a mask within its box, K = keypoints of an object.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import repeat
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.detection._kept import constant
from zoofleet.models.detection._masks import paste_masks as paste
from zoofleet.models.detection._options import positive
from zoofleet.models.detection.image_list import ImageList
from zoofleet.models.transforms._presets import IMAGENET_MEAN, IMAGENET_STD

__all__ = ["Detection", "GeneralizedRCNNTransform", "Target"]

_LARGE_PIXELS: Final = 2_000_000
"""The pixel count above which an image is downscaled first and normalized afterward, instead of the reverse.

For large images, this order is much faster, and the result differs only by rounding.
"""

Detection = dict[str, Tensor]
"""The detections in one image: `boxes`, `labels`, `scores` and so on. See `Detector.predict`."""

Target = Mapping[str, Tensor]
"""The ground truth of one image, for training: `boxes`, `labels` and so on. See `Detector.losses`."""


class GeneralizedRCNNTransform(nn.Module):
    """Normalizes, resizes and pads images, and maps detections back to the original image coordinates.

    Args:
        min_size: target length in pixels of an image's shorter side. Given several lengths, training picks one at
            random per image, and inference uses the last.
        max_size: maximum length in pixels of the longer side. It takes precedence over `min_size`.
        image_mean: mean of each channel, for images in [0, 1]; None for ImageNet's.
        image_std: standard deviation of each channel, above 0; None for ImageNet's.
        size_divisible: the batch's height and width are padded to multiples of this, in pixels.
        fixed_size: height and width in pixels to resize every image to, overriding `min_size` and `max_size`; None
            keeps the aspect ratios.

    Raises:
        InvalidArgumentError: a size is not a positive integer, `min_size` is empty, `image_mean` and `image_std` are
            empty or differ in length, or a standard deviation is not above 0.
    """

    def __init__(
        self,
        min_size: int | Sequence[int],
        max_size: int,
        image_mean: Sequence[float] | None,
        image_std: Sequence[float] | None,
        size_divisible: int = 32,
        fixed_size: tuple[int, int] | None = None,
    ) -> None:
        super().__init__()
        self.min_size = (min_size,) if isinstance(min_size, int) else tuple(min_size)
        self.max_size = positive("max_size", max_size)
        self.image_mean = IMAGENET_MEAN if image_mean is None else tuple(image_mean)
        self.image_std = IMAGENET_STD if image_std is None else tuple(image_std)
        self.size_divisible = positive("size_divisible", size_divisible)
        self.fixed_size = fixed_size
        if not self.min_size:
            raise InvalidArgumentError(
                "min_size must be a positive integer or a sequence of them, got an empty sequence"
            )
        for size in self.min_size:
            positive("min_size", size)
        if not self.image_mean or len(self.image_mean) != len(self.image_std) or not all(s > 0 for s in self.image_std):
            raise InvalidArgumentError(
                "image_mean and image_std must have one number per channel, with image_std above 0; got "
                f"{self.image_mean} and {self.image_std}"
            )

    def forward(
        self, images: Sequence[Tensor], targets: Sequence[Target] | None = None
    ) -> tuple[ImageList, list[Target] | None]:
        """Batch the images, and resize their targets to match.

        Args:
            images: float tensors (C, H, W) in [0, 1], of any sizes.
            targets: a target for each image, for training; None in inference.

        Returns:
            The batch, and the targets in the coordinates of the resized image (None if no targets were given).
        """
        if targets is None:
            return self.batch(images), None
        # Consume one random number per image even if there is only one size, as torchvision does, so that the same seed
        # gives the same losses.
        drawn = [self.min_size[int(torch.rand(1).item() * len(self.min_size))] for _ in images]
        batch = self._batch(images, drawn)
        dtype = torch.promote_types(batch.tensors.dtype, torch.float32)
        triples = zip(targets, images, batch.image_sizes, strict=True)
        return batch, [_resize_target(target, _size(image), new, dtype) for target, image, new in triples]

    def batch(self, images: Iterable[Tensor]) -> ImageList:
        """Make a batch for inference. Each image is resized before the next is taken, so an iterator saves memory.

        Args:
            images: at least one float tensor (C, H, W) in [0, 1], of any sizes.
        """
        return self._batch(images, repeat(self.min_size[-1]))

    def postprocess(
        self,
        result: Sequence[Detection],
        image_shapes: Sequence[tuple[int, int]],
        original_image_sizes: Sequence[tuple[int, int]],
        *,
        paste_masks: bool = True,
    ) -> list[Detection]:
        """Map detections back to the coordinates of the original images.

        Args:
            result: the detections of each image, in the coordinates of the resized image.
            image_shapes: height and width in pixels of each resized image, without padding.
            original_image_sizes: height and width in pixels of each image before it was resized.
            paste_masks: whether to paste box-relative masks (N, 1, M, M) into full-size masks (N, 1, H, W).

        Returns:
            The same detections, in new dicts.
        """
        restored = []
        for detection, new, old in zip(result, image_shapes, original_image_sizes, strict=True):
            back = dict(detection)
            back["boxes"] = _scale_boxes(detection["boxes"], new, old)
            if "masks" in detection and paste_masks:
                back["masks"] = paste(detection["masks"], back["boxes"], old)
            if "keypoints" in detection:
                back["keypoints"] = _scale_keypoints(detection["keypoints"], new, old)
            restored.append(back)
        return restored

    def _batch(self, images: Iterable[Tensor], min_sizes: Iterable[int]) -> ImageList:
        resized = list(map(self._normalized, images, min_sizes))  # (1, channels, resized height, resized width) each
        sizes = [_size(image) for image in resized]
        padded = self._padded(sizes)
        if all(size == padded for size in sizes):
            return ImageList(torch.cat(resized).contiguous(), sizes)
        tensor = resized[0].new_zeros((len(resized), len(self.image_mean), *padded))
        for i, (image, (h, w)) in enumerate(zip(resized, sizes, strict=True)):
            # Index into `tensor` instead of iterating over it, because autograd forbids in-place writes to the views
            # that iteration yields.
            tensor[i, :, :h, :w] = image
        return ImageList(tensor, sizes)

    def _normalized(self, image: Tensor, min_size: int) -> Tensor:
        """Normalize and resize an image (C, H, W), and return it as a batch of one: (1, C, new height, new width)."""
        mean = constant(self.image_mean, image)[None, :, None, None]
        std = constant(self.image_std, image)[None, :, None, None]
        if (original := _size(image)) == (size := self._resized(*original, min_size)):
            return (image - mean) / std
        if math.prod(original) > max(_LARGE_PIXELS, math.prod(size)):
            return (F.interpolate(image[None], size, mode="bilinear", align_corners=False) - mean) / std
        return F.interpolate((image - mean) / std, size, mode="bilinear", align_corners=False)

    def sizes(self, height: int, width: int) -> tuple[tuple[int, int], tuple[int, int]]:
        """Return an image's (height, width) in inference: after resizing, and after padding in a batch of one.

        Args:
            height: image height in pixels.
            width: image width in pixels.
        """
        resized = self._resized(height, width, self.min_size[-1])
        return resized, self._padded([resized])

    def _padded(self, sizes: Sequence[tuple[int, int]]) -> tuple[int, int]:
        """Return the padded height and width of a batch of images with these sizes."""
        step = self.size_divisible
        height, width = (math.ceil(max(side) / step) * step for side in zip(*sizes, strict=True))
        return height, width

    def _resized(self, height: int, width: int, min_size: int) -> tuple[int, int]:
        if self.fixed_size is not None:
            return self.fixed_size
        scale = min(min_size / min(height, width), self.max_size / max(height, width))
        # Keep at least one pixel, because downscaling could round a very thin image to zero.
        return max(math.floor(height * scale), 1), max(math.floor(width * scale), 1)

    def extra_repr(self) -> str:
        """Return the resize settings for the module's `repr`."""
        if self.fixed_size is not None:
            return f"fixed_size={self.fixed_size}"
        return f"min_size={self.min_size}, max_size={self.max_size}"


def _size(image: Tensor) -> tuple[int, int]:
    return image.shape[-2], image.shape[-1]


def _resize_target(target: Target, old: tuple[int, int], new: tuple[int, int], dtype: torch.dtype) -> Target:
    resized = dict(target)
    resized["boxes"] = _scale_boxes(target["boxes"].to(dtype), old, new)
    if "masks" in target:
        masks = target["masks"][:, None].float()  # (objects, 1, height, width)
        resized["masks"] = F.interpolate(masks, new)[:, 0].byte()
    if "keypoints" in target:
        resized["keypoints"] = _scale_keypoints(target["keypoints"].to(dtype), old, new)
    return resized


def _scale_boxes(boxes: Tensor, old: tuple[int, int], new: tuple[int, int]) -> Tensor:
    y, x = new[0] / old[0], new[1] / old[1]
    return boxes * constant((x, y, x, y), boxes)


def _scale_keypoints(keypoints: Tensor, old: tuple[int, int], new: tuple[int, int]) -> Tensor:
    return keypoints * constant((new[1] / old[1], new[0] / old[0], 1), keypoints)
