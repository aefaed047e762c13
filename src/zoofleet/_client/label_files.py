"""Reads class names from label files: text, JSON or COCO."""

from __future__ import annotations

import codecs
import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from zoofleet import _catalog
from zoofleet.errors import InvalidArgumentError

__all__ = ["Categories", "Labels", "read_labels"]

Categories: TypeAlias = str | os.PathLike[str] | Sequence[str] | Mapping[Any, Any]


@dataclass(frozen=True, slots=True)
class Labels:
    """Class names, with their ids if the source has ids, and the keypoint names of a COCO file."""

    names: tuple[str, ...] = ()
    ids: tuple[int, ...] = ()
    keypoint_names: tuple[str, ...] = ()


def read_labels(source: Categories) -> Labels:
    """Return the labels of a file, of a built-in list such as `imagenet`, or of a list or mapping.

    Raises:
        InvalidArgumentError: the file cannot be read, or holds no class names.
    """
    content: Any = source
    if isinstance(source, str | os.PathLike):
        path, built_in = Path(source), _catalog.category_lists()
        if str(source) in built_in and not path.is_file():
            return Labels(built_in[str(source)])
        content = _parse(path)
    try:
        labels = _labels(content)
        if labels.names and all(isinstance(name, str) for name in (*labels.names, *labels.keypoint_names)):
            return labels
    except (AttributeError, LookupError, TypeError, ValueError):
        pass
    raise InvalidArgumentError(
        f"categories {source!s:.200} has no class names; accepted: one name per line, a JSON list of names, a JSON "
        "object of names by label or labels by name, or a COCO file",
        "categories",
    )


def _parse(path: Path) -> Any:
    try:
        data = path.read_bytes()
        text = data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
    except OSError as error:
        built_in = ", ".join(_catalog.category_lists())
        raise InvalidArgumentError(
            f"cannot read the categories {path}: {error.strerror}; accepted: a file, or one of {built_in}", "categories"
        ) from None
    except UnicodeDecodeError as error:
        raise InvalidArgumentError(
            f"{path} is not UTF-8 at byte {error.start}; save it as UTF-8", "categories"
        ) from None
    if path.suffix.lower() == ".json" or re.match(r'\s*(\{|\[\s*["{\[])', text):
        try:
            return json.loads(text)
        except (ValueError, RecursionError) as error:
            raise InvalidArgumentError(f"{path} is not valid JSON: {error}", "categories") from None
    return [name for line in re.split(r"[\r\n]", text) if (name := line.replace("\t", " ").strip())]


def _labels(content: Any) -> Labels:
    if isinstance(content, Mapping):
        for key in ("categories", "id2label", "label_names", "class_to_idx", "classes", "labels", "names"):
            if isinstance(content.get(key), list | Mapping):
                return _labels(content[key])
        if all(isinstance(value, int) for value in content.values()):
            return Labels(tuple(content), _ids(list(content.values())))
        # Keras and torchvision's tutorials write {"0": ["n01440764", "tench"]}.
        return Labels(tuple(v[-1] if isinstance(v, list) else v for v in content.values()), _ids(list(content)))
    rows = list(content)
    if not rows or not isinstance(rows[0], Mapping):
        return Labels(tuple(rows))
    keypoints = max((row.get("keypoints") or () for row in rows), key=len)
    return Labels(tuple(row["name"] for row in rows), _ids([row["id"] for row in rows]), tuple(keypoints))


def _ids(values: Sequence[Any]) -> tuple[int, ...]:
    ids = tuple(map(int, values))
    if not all(0 <= each < 2**32 for each in ids):
        raise ValueError("an id is out of range")
    return ids
