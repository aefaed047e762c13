"""Decodes one image's detections from the outputs of the stored detector conventions.

Shapes: C classes, A anchors, Q queries, K detections, E further values of a detection, h x w pixels of the input.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.detection import Limits
from zoofleet.models.ops import batched_nms

__all__ = ["Found", "decode"]

_NMS_THRESHOLD: Final = 0.7
_MAX_CANDIDATES: Final = 30_000
"""The best boxes that enter NMS, whose time grows with the square of their number."""


@dataclass(frozen=True, slots=True)
class Found:
    """Detections in a model's input.

    Attributes:
        boxes: (K, 4), x0, y0, x1, y1 in pixels of the input, not clipped.
        scores: (K,).
        labels: int64 (K,).
        extras: (K, E), mask coefficients or keypoints.
    """

    boxes: Tensor
    scores: Tensor
    labels: Tensor
    extras: Tensor

    def __getitem__(self, index: Tensor) -> Found:
        return Found(self.boxes[index], self.scores[index], self.labels[index], self.extras[index])


def decode(convention: str, outputs: Sequence[Tensor], classes: int, size: tuple[int, int], limits: Limits) -> Found:
    """Return the detections that a task wants, best first.

    Args:
        convention: a value of `OnnxRecipe.outputs` for detectors.
        outputs: the tensors of `OnnxRecipe.output_names`, without batch axis.
        classes: C.
        size: (h, w).
        limits: which detections the task wants.

    Raises:
        InvalidArgumentError: the model gives a label that has no category.
    """
    found = _DECODERS[convention](outputs, classes, size, limits)
    is_wanted = (found.scores >= limits.score_threshold) & (found.scores > 0)  # rows of zeros are padding
    if limits.labels is not None:
        is_wanted &= torch.isin(found.labels, torch.tensor(limits.labels))
    found = found[is_wanted]
    found = found[found.scores.argsort(descending=True, stable=True)[:_MAX_CANDIDATES]]
    if threshold := limits.nms_threshold or (_NMS_THRESHOLD if convention in ("yolo", "yolo-rows") else None):
        found = found[batched_nms(found.boxes, found.scores, found.labels, threshold)]
    found = found[torch.arange(min(len(found.scores), limits.max_detections))]
    if len(unknown := found.labels[(found.labels < 0) | (found.labels >= classes)]):
        raise InvalidArgumentError(
            f"the model gives the label {int(unknown[0])}, but has {classes} categories; add it with all its categories"
        )
    return found


def _corners(centers: Tensor) -> Tensor:
    """Convert boxes (K, 4) from center, width and height."""
    return torch.cat([centers[:, :2] - centers[:, 2:] / 2, centers[:, :2] + centers[:, 2:] / 2], dim=1)


def _yolo(outputs: Sequence[Tensor], classes: int, _size: tuple[int, int], limits: Limits) -> Found:
    columns = outputs[0].numpy()  # (4 + C + E, A)
    rows = torch.from_numpy(columns.T[columns[4 : 4 + classes].max(axis=0) >= limits.score_threshold])
    scores, labels = rows[:, 4 : 4 + classes].max(dim=1)
    return Found(_corners(rows[:, :4]), scores, labels, rows[:, 4 + classes :])


def _yolo_final(outputs: Sequence[Tensor], *_: object) -> Found:
    rows = outputs[0]  # (Q, 6 + E)
    return Found(rows[:, :4], rows[:, 4], rows[:, 5].round().long(), rows[:, 6:])


def _detr(outputs: Sequence[Tensor], _classes: int, size: tuple[int, int], _limits: Limits) -> Found:
    logits, boxes = outputs  # (Q, C + 1), (Q, 4)
    scores, labels = logits.softmax(dim=1)[:, :-1].max(dim=1)
    return Found(_in_pixels(boxes, size), scores, labels, boxes[:, :0])


def _detr_sigmoid(outputs: Sequence[Tensor], classes: int, size: tuple[int, int], limits: Limits) -> Found:
    logits, boxes = outputs  # (Q, C), (Q, 4)
    wanted = torch.arange(classes) if limits.labels is None else torch.tensor(limits.labels)
    scores, pairs = logits[:, wanted].sigmoid().flatten().topk(len(logits))
    boxes = boxes[pairs // len(wanted)]
    return Found(_in_pixels(boxes, size), scores, wanted[pairs % len(wanted)], boxes[:, :0])


def _in_pixels(boxes: Tensor, size: tuple[int, int]) -> Tensor:
    return _corners(boxes) * boxes.new_tensor(size[::-1] * 2)


_DECODERS: Final[dict[str, Callable[[Sequence[Tensor], int, tuple[int, int], Limits], Found]]] = {
    "yolo": _yolo,
    "yolo-final": _yolo_final,
    "yolo-rows": _yolo_final,
    "detr": _detr,
    "detr-sigmoid": _detr_sigmoid,
}
