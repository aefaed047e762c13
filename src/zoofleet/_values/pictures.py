"""The picture that shows what a task gave for an image."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from PIL import Image

from zoofleet._media.drawing.regions import draw_regions
from zoofleet._media.image.images import decode_image
from zoofleet._media.image.pixels import from_array, orientation_of, to_rgb, upright
from zoofleet._media.sources import read_error
from zoofleet._values.counts import Line, Zone
from zoofleet._values.outcomes import OUTCOME_KINDS
from zoofleet._values.outcomes.base import Legend
from zoofleet._values.results import Detections, Outcome
from zoofleet.errors import InvalidArgumentError, InvalidMediaError

__all__ = ["Legend", "annotate", "annotate_regions", "open_upright"]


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


def annotate(outcome: Outcome, image: Image.Image, legend: Legend | None = None) -> Image.Image:
    """Return the picture that shows an outcome.

    Args:
        outcome: the outcome.
        image: the image that the task ran on, upright, in any size.
        legend: what colours mean in other pictures. None for a picture by itself.
    """
    return OUTCOME_KINDS[outcome.field].draw(outcome, image, legend)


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
