"""Matches a user's class and keypoint names to the heads of their checkpoint."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Final

from zoofleet import _catalog
from zoofleet._catalog.custom import CustomConfig
from zoofleet._values.weights import MAX_CATEGORIES
from zoofleet.errors import InvalidArgumentError

__all__ = ["with_labels"]

_BACKGROUND: Final = "__background__"
_UNUSED: Final = "N/A"
"""The name of a label that no category has, as in the catalog's COCO list."""

_MAX_SEGMENTATION_CLASSES: Final = 256
"""A label map has one byte per pixel."""


def with_labels(builder: str, config: CustomConfig, ids: Sequence[int]) -> tuple[CustomConfig, list[str]]:
    """Return the config with a name for each label and keypoint of the fitted model, and notes for the user.

    Args:
        builder: the builder.
        config: has the user's names and the inferred arguments.
        ids: the id of each of the user's categories, as in a COCO file, or empty.

    Raises:
        InvalidArgumentError: the number of names does not match, or the number of classes cannot be served.
    """
    task = _catalog.builders()[builder].task
    classes, keypoints = (config.arguments.get(name, 0) for name in ("num_classes", "num_keypoints"))
    most = _MAX_SEGMENTATION_CLASSES if task == "segmentation" else MAX_CATEGORIES
    if classes > most or (classes == 1 and task != "detection"):
        raise InvalidArgumentError(
            f"the checkpoint has {classes} output classes; accepted: 2 to {most}, because results are their softmax"
        )
    if config.keypoint_names and keypoints not in (0, len(config.keypoint_names)):
        raise InvalidArgumentError(
            f"{len(config.keypoint_names)} keypoint names, but the checkpoint has {keypoints} keypoints; give one name "
            "per keypoint",
            "keypoint_names",
        )
    points = (config.keypoint_names or tuple(f"keypoint_{index}" for index in range(keypoints)))[:keypoints]
    categories, note = _categories(config.categories, ids, classes, task in ("detection", "segmentation"))
    return dataclasses.replace(config, categories=categories, keypoint_names=points), [note] if note else []


def _categories(
    names: tuple[str, ...], ids: Sequence[int], classes: int, has_background: bool
) -> tuple[tuple[str, ...], str]:
    by_label = dict(zip(ids, names, strict=False))
    if not names:
        numbered = (_BACKGROUND if has_background and not label else f"class_{label}" for label in range(classes))
        return tuple(numbered), "no categories were given, so the classes are numbered" if classes else ""
    names = tuple(by_label[label] for label in sorted(by_label)) or names
    lists_background = names[0].strip("_ ").casefold() in ("background", "bg")
    if len(names) == classes:
        is_doubtful = has_background and not lists_background
        return names, f"label 0, usually the background, is named {names[0]!r}" if is_doubtful else ""
    if has_background and max(ids, default=-1) == classes - 1:
        by_id = (by_label.get(label, _UNUSED if label else _BACKGROUND) for label in range(classes))
        return tuple(by_id), "the category ids are the labels"
    if has_background and not lists_background and len(names) == classes - 1:
        return (_BACKGROUND, *names), f"added {_BACKGROUND} as label 0"
    if not has_background and lists_background and len(names) == classes + 1:
        return names[1:], f"dropped {names[0]!r}, because the model has no background class"
    accepted = f"{classes} names in label order" + (f", or {classes - 1} without the background" * has_background)
    raise InvalidArgumentError(
        f"{len(names)} categories, but the checkpoint has {classes} classes; give {accepted if classes else 'none'}",
        "categories",
    )
