"""Counting lines and zones drawn on pictures."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import numpy as np
from PIL import Image, ImageDraw

from zoofleet._media.drawing.primitives import DARK, LIGHT, Style, corners_of, draw_tag
from zoofleet._media.image.pixels import to_rgb

__all__ = ["draw_regions"]

_TINT: Final = (*LIGHT, 40)


def draw_regions(image: Image.Image, regions: Sequence[tuple[str, Sequence[tuple[float, float]]]]) -> Image.Image:
    """Return a copy of a picture with lines and zones. A line has an arrow that points inwards.

    Args:
        image: the picture.
        regions: the label and points of each, in fractions of the picture: two for a line, more for a zone.
    """
    canvas = to_rgb(image).copy()
    style = Style.of(image.size)
    draw = ImageDraw.Draw(canvas, "RGBA")
    shapes = [[(x * (image.width - 1), y * (image.height - 1)) for x, y in points] for _, points in regions]
    for points in shapes:
        if len(points) > 2:
            draw.polygon(points, fill=_TINT)
        paths = [[*points, points[0]]] if len(points) > 2 else [points, *_arrow(points, style.row)]
        for color, width in ((DARK, style.line + 2), (LIGHT, style.line)):
            for path in paths:
                draw.line(path, fill=color, width=width, joint="curve")
    taken: list[tuple[int, int, int, int]] = []
    for (label, _), points in zip(regions, shapes, strict=True):
        corner = min(points, key=sum)
        draw_tag(draw, label, corners_of(np.array(corner * 2, np.float32), image.size), LIGHT, style, taken)
    return canvas


def _arrow(line: Sequence[tuple[float, float]], size: float) -> list[list[tuple[float, float]]]:
    """Return the shaft and head of an arrow from the middle of a line to its inner side."""
    (x0, y0), (x1, y1) = line
    scale = size / max(math.hypot(x1 - x0, y1 - y0), 1e-9)
    dx, dy = (x1 - x0) * scale, (y1 - y0) * scale

    def at(along: float, across: float) -> tuple[float, float]:
        return (x0 + x1) / 2 + along * dx - across * dy, (y0 + y1) / 2 + along * dy + across * dx

    return [[at(0, 0), at(0, 1.2)], [at(-0.4, 0.75), at(0, 1.2), at(0.4, 0.75)]]
