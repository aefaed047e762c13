"""A padded batch of images of different sizes.

Shape notation: N = images, C = channels, H and W = height and width in pixels of the batch.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

__all__ = ["ImageList"]


@dataclass(frozen=True, slots=True)
class ImageList:
    """A batch of images of different sizes, padded on the right and at the bottom to fit one tensor.

    Attributes:
        tensors: float (N, C, H, W), normalized and zero-padded.
        image_sizes: height and width in pixels of each image, without the padding.
    """

    tensors: Tensor
    image_sizes: list[tuple[int, int]]

    @property
    def size(self) -> tuple[int, int]:
        """The height and width of the batch in pixels, including the padding."""
        return self.tensors.shape[-2], self.tensors.shape[-1]

    def to(self, device: torch.device) -> ImageList:
        """Return the same images on a device."""
        return ImageList(self.tensors.to(device), self.image_sizes)
