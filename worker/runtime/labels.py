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

_NO_ID: Final = -1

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
    has_background = task in ("detection", "segmentation")
    rows = sorted(zip(ids or [_NO_ID] * len(config.categories), config.categories, strict=True), key=lambda row: row[0])
    rows, note = _categories(rows, classes, has_background)
    is_renumbered = has_background and any(id_ not in (label, _NO_ID) for label, (id_, _) in enumerate(rows))
    config = dataclasses.replace(
        config,
        categories=tuple(name for _, name in rows),
        category_ids=tuple(id_ for id_, _ in rows) if is_renumbered else (),
        keypoint_names=points,
    )
    return config, [note] if note else []


def _categories(rows: list[tuple[int, str]], classes: int, has_background: bool) -> tuple[list[tuple[int, str]], str]:
    """Return an id and a name for each label, given the user's in the order of their ids."""
    if not rows:
        numbered = (_BACKGROUND if has_background and not label else f"class_{label}" for label in range(classes))
        note = "no categories were given, so the classes are numbered" if classes else ""
        return [(_NO_ID, name) for name in numbered], note
    first = rows[0][1]
    lists_background = first.strip("_ ").casefold() in ("background", "bg")
    if len(rows) == classes:
        is_doubtful = has_background and not lists_background
        return rows, f"label 0, usually the background, is named {first!r}" if is_doubtful else ""
    if has_background and rows[-1][0] == classes - 1:
        by_id = dict(rows)
        labels = range(classes)
        return [(i, by_id.get(i, _UNUSED if i else _BACKGROUND)) for i in labels], "the category ids are the labels"
    if has_background and not lists_background and len(rows) == classes - 1:
        return [(_NO_ID, _BACKGROUND), *rows], f"added {_BACKGROUND} as label 0"
    if not has_background and lists_background and len(rows) == classes + 1:
        return rows[1:], f"dropped {first!r}, because the model has no background class"
    accepted = f"{classes} names in label order" + (f", or {classes - 1} without the background" * has_background)
    raise InvalidArgumentError(
        f"{len(rows)} categories, but the checkpoint has {classes} classes; give {accepted if classes else 'none'}",
        "categories",
    )
