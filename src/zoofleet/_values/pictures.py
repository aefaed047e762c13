"""The picture that shows what a task gave for an image."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import singledispatch
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from PIL import Image

from zoofleet._catalog.labels import has_background
from zoofleet._media import rle
from zoofleet._media.drawing import render
from zoofleet._media.drawing.primitives import Color, colors_by_name
from zoofleet._media.drawing.regions import draw_regions
from zoofleet._media.image.images import decode_image
from zoofleet._media.image.pixels import from_array, orientation_of, to_rgb, upright
from zoofleet._media.sources import read_error
from zoofleet._values.counts import Line, Zone
from zoofleet._values.results import Classification, Detections, Flow, Outcome, Segmentation
from zoofleet.errors import InvalidArgumentError, InvalidMediaError

__all__ = ["Legend", "annotate", "annotate_regions", "open_upright"]


@dataclass(slots=True)
class Legend:
    """What colours mean, for pictures that must compare, such as the frames of a video. It grows with each picture.

    Attributes:
        colors: the colour of each category of objects so far.
        max_norm: the displacement in pixels that has full colour: that of the fastest flow so far.
    """

    colors: dict[str, Color] = field(default_factory=dict)
    max_norm: float = 1.0


def open_upright(source: object) -> Image.Image:
    """Return a path, encoded bytes, a PIL image or an array as the upright RGB image that a worker sees."""
    if isinstance(source, str | os.PathLike):
        path = Path(source)
        try:
            source = path.read_bytes()
        except (OSError, ValueError) as error:
            raise read_error(path, error) from None
    if isinstance(source, bytes):
        return decode_image(source, sys.maxsize)
    if isinstance(source, np.ndarray):
        source = from_array(source)
    if not isinstance(source, Image.Image):
        raise InvalidArgumentError(
            f"an image of type {type(source).__name__}; accepted: a path, bytes, a PIL image or a uint8 array"
        )
    try:
        source.load()
    except (OSError, ValueError, SyntaxError) as error:
        raise InvalidMediaError(f"cannot load the PIL image: {error}") from None
    return upright(to_rgb(source), orientation_of(source))


@singledispatch
def annotate(outcome: Outcome, image: Image.Image, legend: Legend | None = None) -> Image.Image:
    """Return the picture that shows an outcome.

    Args:
        outcome: the outcome.
        image: the image that the task ran on, upright, in any size.
        legend: what colours mean in other pictures. None for a picture by itself.
    """
    raise TypeError(f"cannot draw a result of type {type(outcome).__name__}")


@annotate.register
def _(outcome: Classification, image: Image.Image, legend: Legend | None = None) -> Image.Image:
    return render.draw_classification(image, outcome.categories, outcome.scores)


@annotate.register
def _(outcome: Segmentation, image: Image.Image, legend: Legend | None = None) -> Image.Image:
    label_map, names = _sampled(outcome.label_map, image.size), outcome.categories
    return render.draw_label_map(image, label_map, names, has_background=not names or has_background(names))


@annotate.register
def _(outcome: Flow, image: Image.Image, legend: Legend | None = None) -> Image.Image:
    if legend is None:
        return render.flow_to_image(outcome.flow)
    flow = _sampled(outcome.flow, image.size)
    legend.max_norm = max(legend.max_norm, float(np.percentile(np.hypot(*flow), 99)))
    return render.flow_to_image(flow, legend.max_norm)


@annotate.register
def _(outcome: Detections, image: Image.Image, legend: Legend | None = None) -> Image.Image:
    if legend is not None:
        legend.colors = colors_by_name(outcome.categories, legend.colors)
    height, width = outcome.image_size
    scale = np.array([image.width / max(width, 1), image.height / max(height, 1)], np.float32)
    rles, keypoints = outcome.rles, None
    if outcome.keypoints is not None:
        keypoints = outcome.keypoints * np.append(scale, np.float32(1))
    return render.draw_detections(
        image,
        outcome.boxes * np.tile(scale, 2),
        outcome.categories,
        outcome.scores,
        (lambda index: _sampled(rle.decode(rles[index], height, width), image.size)) if rles else None,
        keypoints,
        outcome.keypoint_scores,
        outcome.track_ids,
        legend.colors if legend else None,
        [f"{crop.categories[0]} {crop.scores[0]:.0%}" for crop in outcome.crops or () if crop.categories],
    )


def annotate_regions(outcome: Outcome, picture: Image.Image, regions: Sequence[Line | Zone]) -> Image.Image:
    """Return a picture with the lines and zones and their totals. It is unchanged if the outcome has no counts."""
    if not isinstance(outcome, Detections) or outcome.counts is None:
        return picture
    totals = outcome.counts.summaries()
    labelled = [
        (f"{each.name}: {totals.get(each.name, 0)}", each.points if isinstance(each, Zone) else (each.start, each.end))
        for each in regions
    ]
    return draw_regions(picture, labelled)


def _sampled(values: npt.NDArray[Any], size: tuple[int, int]) -> npt.NDArray[Any]:
    """Return the values (..., H, W) of an image's pixels for the image at another size (W, H): the nearest ones."""
    height, width = values.shape[-2:]
    if size == (width, height) or not values.size:
        return values
    columns = (2 * np.arange(size[0]) + 1) * width // (2 * size[0])
    rows = (2 * np.arange(size[1]) + 1) * height // (2 * size[1])
    return values[..., columns][..., rows, :]
