"""The base class of all detectors, which handles input validation, preprocessing and postprocessing.

Shape notation: N = objects of an image or images of a batch, C = channels, H and W = height and width in pixels,
K = keypoints of an object.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence

from torch import Tensor, nn

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.detection._inputs import check_images, check_targets
from zoofleet.models.detection._selection import Limits
from zoofleet.models.detection.image_list import ImageList
from zoofleet.models.detection.transform import Detection, GeneralizedRCNNTransform, Target

__all__ = ["Detector"]


class Detector(nn.Module):
    """The base class of all detectors: a transform, a backbone, and heads that a subclass adds.

    Args:
        backbone: a network that turns images (N, C, H, W) into a dict of feature maps, the finest first, or into one
            feature map.
        transform: batches the images, and maps detections back to the original image coordinates.
    """

    def __init__(self, backbone: nn.Module, transform: GeneralizedRCNNTransform) -> None:
        super().__init__()
        self.transform = transform
        self.backbone = backbone

    def _move_transform_last(self) -> None:
        """Re-register `transform` as the last child module, to match torchvision's order in one-stage detectors.

        This changes only the order in which `children()` and `repr` list the submodules.
        """
        transform = self.transform
        del self.transform
        self.transform = transform

    def forward(
        self, images: Sequence[Tensor], targets: Sequence[Target] | None = None
    ) -> list[Detection] | dict[str, Tensor]:
        """Return `losses(images, targets)` in training mode, and `predict(images)` in evaluation mode.

        Args:
            images: float tensors (C, H, W) in [0, 1], of any sizes, on the model's device.
            targets: the ground truth of each image, for `losses`; ignored in evaluation mode.

        Raises:
            InvalidArgumentError: the images or targets are invalid.
        """
        return self.losses(images, targets) if self.training else self.predict(images)

    def predict(
        self, images: Sequence[Tensor], *, paste_masks: bool = True, limits: Sequence[Limits] | None = None
    ) -> list[Detection]:
        """Detect objects.

        Args:
            images: float tensors (C, H, W) in [0, 1], of any sizes, on the model's device.
            paste_masks: whether to paste masks into full-size images. If False, each mask covers only its box, which
                takes far less memory.
            limits: filters for the detections of each image; None keeps all. Masks and keypoints are computed only for
                the detections that pass. They may then differ by rounding from an unfiltered run, because the summation
                order can depend on the matrix size. Boxes, scores and labels are unaffected.

        Returns:
            A dict for each image, with the N objects found in it by descending score:

            - boxes: float (N, 4), x0, y0, x1, y1 in pixels of the input image.
            - labels: int64 (N,) in [0, num_classes). 0 is background, which only an untrained FCOS or RetinaNet
              returns.
            - scores: float (N,) in [0, 1].
            - masks: float (N, 1, H, W), probabilities in [0, 1]. With `paste_masks=False`, they are (N, 1, 28, 28) and
              relative to the box; this package's `paste_masks(masks, boxes, (H, W))` pastes them later. Mask R-CNN
              only.
            - keypoints: float (N, K, 3), x and y in pixels, and visibility, which is always 1. Keypoint R-CNN only.
            - keypoints_scores: float (N, K), logits. Keypoint R-CNN only.

        Raises:
            InvalidArgumentError: the images are invalid, or `limits` and `images` differ in length.
        """
        check_images(images, len(self.transform.image_mean))
        if limits is not None and len(limits) != len(images):
            raise InvalidArgumentError(f"limits for {len(limits)} images; there are {len(images)}")
        batch, _ = self.transform(images)
        originals = [(image.shape[-2], image.shape[-1]) for image in images]
        return self.predict_batch(batch, originals, paste_masks=paste_masks, limits=limits)

    def predict_batch(
        self,
        batch: ImageList,
        originals: Sequence[tuple[int, int]],
        *,
        paste_masks: bool = True,
        limits: Sequence[Limits] | None = None,
    ) -> list[Detection]:
        """Run `predict` on a preprocessed batch, so that the full-size images need not all be in memory at once.

        Args:
            batch: the result of `transform.batch` for the images.
            originals: height and width in pixels of each image before it was resized.
            paste_masks: as for `predict`.
            limits: as for `predict`.
        """
        detections = self._detect(batch, self._features(batch), limits)
        return self.transform.postprocess(detections, batch.image_sizes, originals, paste_masks=paste_masks)

    def batch_key(self, height: int, width: int) -> tuple[int, ...]:
        """Return a key for grouping images into batches without changing their detections.

        Images with the same key are padded to the same size, in any combination.

        Args:
            height: image height in pixels.
            width: image width in pixels.
        """
        (resized, _), padded = self.transform.sizes(height, width)
        # The padded size alone is not a sufficient key. `MultiScaleRoIAlign` infers each feature map's scale as
        # (feature map height / largest unpadded image height in the batch), rounded to a power of two. A very flat
        # image, such as one 10 pixels high and padded to 32, gets a different scale alone than next to a taller image.
        # The key therefore also includes round(log2(padded height / unpadded height)).
        return *padded, round(math.log2(padded[0] / resized))

    def losses(self, images: Sequence[Tensor], targets: Sequence[Target] | None) -> dict[str, Tensor]:
        """Compute the training losses, whose sum is to be minimized.

        Args:
            images: float tensors (C, H, W) in [0, 1], of any sizes, on the model's device.
            targets: a dict for each image, with its N objects:

                - boxes: float (N, 4), x0, y0, x1, y1 in pixels, x1 > x0 and y1 > y0. N may be 0.
                - labels: int64 (N,) in [0, num_classes).
                - masks: uint8 or bool (N, H, W). Mask R-CNN only.
                - keypoints: float (N, K, 3), x, y and visibility, 0 for points to ignore. Keypoint R-CNN only.

        Returns:
            Scalar losses by name.

        Raises:
            InvalidArgumentError: the images or targets are invalid.
        """
        check_images(images, len(self.transform.image_mean))
        checked = check_targets(images, targets)
        self._check_targets(checked)
        batch, resized = self.transform(images, checked)
        return self._losses(batch, self._features(batch), resized)

    def _features(self, batch: ImageList) -> dict[str, Tensor]:
        features: dict[str, Tensor] | Tensor = self.backbone(batch.tensors)
        return {"0": features} if isinstance(features, Tensor) else features

    def _check_targets(self, targets: Sequence[Target]) -> None:
        """Validate model-specific targets, such as masks or keypoints. By default, there are none."""

    @abstractmethod
    def _detect(
        self, batch: ImageList, features: dict[str, Tensor], limits: Sequence[Limits] | None = None
    ) -> list[Detection]:
        """Detect objects in a batch from the backbone's `features`, and return one dict of tensors per image.

        `limits` has optional filters for each image, such as a score threshold. Boxes are in pixels of the resized
        image.
        """

    @abstractmethod
    def _losses(self, batch: ImageList, features: dict[str, Tensor], targets: Sequence[Target]) -> dict[str, Tensor]:
        """Return the losses by name. The targets are in the coordinates of the resized images."""
