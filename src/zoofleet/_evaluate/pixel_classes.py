"""Reads the pixel values of label maps, and says which of a model's labels each value stands for.

Shapes: H x W pixels.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeAlias

import numpy as np
from PIL import Image

from zoofleet._values.results import UInt8
from zoofleet.errors import InvalidMediaError

VOID: Final = 255
"""The label of pixels that do not count: PASCAL VOC's void label, which marks borders of objects."""

LABEL_MAP_SUFFIXES: Final = (".png", ".tif", ".tiff", ".jpg", ".jpeg", ".bmp", ".gif")
_FORMATS: Final = ("PNG", "TIFF", "JPEG", "BMP", "GIF")
_WHITE_16: Final = 65535
_MIN_SHADES: Final = 5
"""The number of values between 0 and 255 from which a mask counts as smoothed. A trimap has one."""

Color: TypeAlias = tuple[int, int, int]


@dataclass(frozen=True, slots=True)
class PixelClasses:
    """Maps the pixel values of a segmentation dataset's label maps to a model's labels.

    Attributes:
        labels: the model's label for each accepted pixel value, or `VOID` if its pixels do not count.
        is_binary: whether there are two classes, so that maps of only 0 and 255 may mean 0 and 1.
        source: the class list, if there is one.
        colors: the pixel value that each color of the class list stands for.
        is_inferred: whether the classes were matched by name by default, and not because of `--class-order name`.
    """

    labels: Mapping[int, int]
    is_binary: bool
    source: Path | None = None
    colors: Mapping[Color, int] = field(default_factory=dict)
    is_inferred: bool = False

    @classmethod
    def by_index(cls, count: int) -> PixelClasses:
        """Return the identity mapping, for label maps whose pixel values are the labels of a `count`-class model."""
        return cls({label: label for label in range(count)} | {VOID: VOID}, is_binary=count == 2)


def merged_labels(categories: Sequence[str]) -> UInt8:
    """Return a table, (256,), that replaces each label with the first label of the same name."""
    table = np.arange(256, dtype=np.uint8)
    for label, name in enumerate(categories[:VOID]):
        table[label] = categories.index(name)
    return table


def read_label_map(path: Path, colors: Mapping[Color, int]) -> tuple[UInt8, bool]:
    """Return a label map's pixel values, (H, W), and whether they were looked up in `colors`.

    If `colors` has every color in the file, the values come from `colors` instead of from the palette indices, because
    PNG optimizers reorder palettes.

    Raises:
        InvalidMediaError: the file cannot be read, or holds neither class indices nor known colors.
    """
    try:
        with Image.open(path, formats=_FORMATS) as image:
            if is_lossy(path):
                return np.asarray(image.convert("L")), False
            image.info.pop("transparency", None)
            unknown = None
            if colors and not image.mode.startswith("I"):
                values, unknown = _by_color(np.asarray(image.convert("RGB")), colors)
                if unknown is None:
                    return values, True
            if image.mode in ("P", "L", "1"):
                return np.asarray(image).astype(np.uint8, copy=False), False
            # OpenCV and NumPy users also save indices in three equal channels, or with 16 bits.
            values = np.atleast_3d(np.asarray(image))[..., : 1 if image.mode == "LA" else 3]
            if np.isin(values, (0, _WHITE_16)).all():
                values = values.clip(max=VOID)
            if ((indices := values[..., :1].astype(np.uint8)) == values).all():
                return indices[..., 0], False
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
        raise InvalidMediaError(f"cannot read the label map {path}: {error}") from None
    if unknown is not None:
        raise InvalidMediaError(
            f"{path} has the color {','.join(map(str, unknown))}, which the class list lacks; add it to the list, or "
            "save the label maps without smoothing"
        )
    raise InvalidMediaError(
        f"{path} is a {image.format} of mode {image.mode} with colors or values above {VOID}; accepted: a palette or "
        "grayscale image of class indices, or colors that --categories lists as name:R,G,B"
    )


def is_lossy(path: Path) -> bool:
    """Return whether a label map is a JPEG file, whose compression changes pixel values."""
    return path.suffix.lower() in (".jpg", ".jpeg")


def sharpened(path: Path, values: UInt8, classes: PixelClasses) -> UInt8 | None:
    """Return a binary mask that JPEG or resizing has smoothed as 0 and 255, or None if its values are exact.

    Raises:
        InvalidMediaError: it is a JPEG file, but not of a black and white mask for two classes.
    """
    present = np.flatnonzero(np.bincount(values.ravel(), minlength=256))
    has_two_classes, is_bright = classes.labels.keys() <= {0, 1, VOID}, present[-1] > VOID // 2
    if is_lossy(path) and not (has_two_classes and (is_bright or not present[-1])):
        raise InvalidMediaError(
            f"{path} is a JPEG file, whose compression changes class indices; accepted: a white object on black for a "
            "model with two classes, or a PNG or TIFF file"
        )
    shades = present[(present > 0) & (present < VOID)]
    is_smoothed = shades.size >= _MIN_SHADES and shades[0] <= VOID // 2 < shades[-1]
    if has_two_classes and shades.size and (is_lossy(path) or is_smoothed):
        return np.where(values > VOID // 2, VOID, 0).astype(np.uint8)
    return None


def _by_color(pixels: UInt8, colors: Mapping[Color, int]) -> tuple[UInt8, Color | None]:
    """Look up RGB pixels (H, W, 3) in `colors`. Return their values (H, W), and the first unknown color or None."""
    weights = np.array([1 << 16, 1 << 8, 1], np.int32)
    known = sorted(colors)
    keys, packed = np.array(known, np.int32) @ weights, pixels @ weights
    at = np.searchsorted(keys, packed).clip(max=len(known) - 1)
    unknown = pixels[keys[at] != packed]  # (unknown pixels, 3)
    values = np.array([colors[color] for color in known], np.uint8)[at]
    return values, tuple(unknown[0].tolist()) if len(unknown) else None
