"""Rewrites the layout `boxes-scores`, which has two outputs before NMS, into YOLOv8's single output.

Shapes: N images, C classes, A anchors.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from torch import Tensor

from zoofleet._catalog.custom import CustomConfig
from zoofleet._catalog.onnx_recipe import OnnxRecipe, ultraface_anchors
from zoofleet.errors import InvalidArgumentError
from zoofleet.worker.runtime.onnx import layouts
from zoofleet.worker.runtime.onnx.plausibility import CROWDED, corner_share, is_crowded
from zoofleet.worker.runtime.onnx.steps import FLOAT, Steps

__all__ = ["BoxScores"]

_MAX_FRACTION: Final = 4
"""Boxes from 0 to 1 may reach beyond the image, but stay below this."""

_MIN_CORNER_SHARE: Final = 0.9
_BACKGROUND_NAMES: Final = ("background", "bg")


class BoxScores:
    """Infers from a test image's outputs what their columns mean, and appends the nodes that join them.

    Args:
        outputs: the outputs, with boxes (N, A, 4) or (N, A, 1, 4), and scores (N, A, C) or (N, C, A). The scores may
            have a further column for the background.
        config: the user's config.
        size: the input's height and width.
        steps: receives the nodes.

    Attributes:
        name: the output that becomes (N, 4 + C, A).
        config: the config, without any category for the background.
        is_normalized: whether the boxes are from 0 to 1.
        family: the name and NMS threshold of the model's family, if it is recognized.
        notes: messages that tell the user what was inferred.

    Raises:
        InvalidArgumentError: the outputs do not fit the layout or the categories.
    """

    def __init__(
        self, outputs: Mapping[str, Tensor], config: CustomConfig, size: tuple[int, int], steps: Steps
    ) -> None:
        self.config, self.notes = config, list[str]()
        self.family: tuple[str, float] | None = None
        self._outputs, self._recipe, self._size, self._steps = outputs, config.onnx or OnnxRecipe(), size, steps
        self.name, scores = self._names()
        self.is_normalized = layouts.within(outputs[self.name], -_MAX_FRACTION, _MAX_FRACTION)
        # The anchors become the last axis first, because ONNX Runtime is slow on rows of only a few values.
        steps.outputs[self.name] = steps("Concat", *self._centers_and_sizes(), self._class_scores(scores), axis=1)

    def _refusal(self, reason: str) -> InvalidArgumentError:
        return layouts.refusal(self._outputs, self._recipe, reason)

    def _names(self) -> tuple[str, str]:
        shapes = {name: each.shape for name, each in self._outputs.items() if each.numel()}
        pairs = [
            (boxes, scores)
            for boxes in shapes
            for scores, shape in shapes.items()
            if boxes != scores
            and shapes[boxes][2:] in ((4,), (1, 4))
            and len(shape) == 3
            and shapes[boxes][1] in shape[1:]
        ]
        if not pairs or len({shapes[boxes][1] for boxes, _ in pairs}) > 1:
            raise self._refusal("it needs boxes (N, A, 4) and scores (N, A, C), each with the anchors of all levels")
        if len(pairs) > 1:  # scores with four columns have the shape of boxes
            pairs = [pair for pair in pairs if "box" in pair[0].lower()] or pairs
            pairs = [pair for pair in pairs if any(word in pair[1].lower() for word in ("score", "conf"))] or pairs
            pairs = [pair for pair in pairs if corner_share(self._outputs[pair[0]]) >= _MIN_CORNER_SHARE] or pairs
            pairs = [pair for pair in pairs if not self._is_softmax(pair[0])] or pairs
        if len(pairs) > 1 and not self._recipe.output_names:
            raise self._refusal(
                "several pairs fit; name the boxes and then the scores in output_names (--output-names)"
            )
        return pairs[0]

    def _is_softmax(self, name: str) -> bool:
        return layouts.within(self._outputs[name].sum(dim=-1), 1, 1)

    def _centers_and_sizes(self) -> tuple[int, int]:
        boxes, add = self._outputs[self.name], self._steps
        if corner_share(boxes) < _MIN_CORNER_SHARE or not boxes.any():
            raise self._refusal(
                "its boxes for a test image are not corners; they may be centers and sizes, or offsets from anchors"
            )
        corners = add("Cast", add.take(self.name, 0, axis=2) if boxes.ndim == 4 else self.name, to=FLOAT)
        corners = add("Transpose", corners, perm=[0, 2, 1])
        if self.is_normalized:
            corners = add("Mul", corners, add.floats([[side] for side in self._size[::-1] * 2]))
        unit = "from 0 to 1" if self.is_normalized else "in pixels"
        self.notes.append(f"{self.name!r:.80} is read as left, top, right and bottom, {unit}")
        first, second = add.take(corners, [0, 1], axis=1), add.take(corners, [2, 3], axis=1)
        return add("Mul", add("Add", first, second), add.floats(0.5)), add("Sub", second, first)

    def _class_scores(self, name: str) -> int:
        scores, add = self._outputs[name], self._steps
        value = add("Cast", name, to=FLOAT)
        if scores.shape[1] != self._outputs[self.name].shape[1]:
            scores, value = scores.transpose(1, 2), add("Transpose", value, perm=[0, 2, 1])
        _, anchors, count = scores.shape
        is_logits = not layouts.within(scores, 0, 1)
        # Most anchors are empty, so only a background column can have a high median.
        highest, column = scores[0].median(dim=0).values.max(dim=0)
        has_background = count > 1 and int(column) in (0, count - 1) and bool(highest > (0 if is_logits else 0.5))
        columns = self._class_columns(count, int(column) if has_background else None)
        if is_logits:
            value = add("Softmax", value, axis=2) if has_background else add("Sigmoid", value)
            scores = scores.softmax(dim=2) if has_background else scores.sigmoid()
            self.notes.append(f"{name!r:.80} has logits, so a {'softmax' if has_background else 'sigmoid'} is applied")
        if is_crowded(scores[..., columns]):
            raise self._refusal(f"{CROWDED}; if a column is the background, leave it out of the categories")
        if len(columns) < count:
            self.notes.append(f"the {'first' if min(columns) else 'last'} column of {name!r:.80} is the background")
            is_ultraface = (anchors, count) == (ultraface_anchors(*self._size), 2)
            self.family = ("UltraFace", 0.3) if is_ultraface else ("SSD", 0.45)
        return add.take(add("Transpose", value, perm=[0, 2, 1]), columns, axis=1)

    def _class_columns(self, count: int, background: int | None) -> list[int]:
        """Return each category's column among `count`, given the column that behaves like a background, if any."""
        names, ids = self.config.categories, self.config.category_ids
        if len(names) == count:
            named = [each for each in (0, count - 1) if names[each].strip("_").lower() in _BACKGROUND_NAMES]
            columns = [each for each in range(count) if each not in named[:1]] or [0]
            names, ids = tuple(names[each] for each in columns), ids and tuple(ids[each] for each in columns)
            self.config = replace(self.config, categories=names, category_ids=ids)
            return columns
        if len(names) == count - 1 and background is not None:
            return [each for each in range(count) if each != background]
        if ids and min(ids) > 0 and max(ids) == count - 1:  # such as COCO's 80 classes in 91 columns
            return list(ids)
        found = f"{count} classes and no" if background is None else f"{count - 1} classes and a"
        raise self._refusal(f"that is {found} background, but {len(names)} are named")
