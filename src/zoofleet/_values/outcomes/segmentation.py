"""A label for each pixel of an image, which has H x W pixels."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, Final

import numpy as np
from PIL import Image

from zoofleet._catalog.labels import has_background
from zoofleet._media.drawing import render
from zoofleet._media.drawing.palette import voc_palette
from zoofleet._media.image.png import decode_png, encode_png
from zoofleet._values.outcomes.base import (
    Legend,
    OutcomeKind,
    UInt8,
    Viewable,
    categories_of,
    sampled,
)
from zoofleet.v1 import vision_pb2


@dataclass(frozen=True, slots=True, eq=False)
class Segmentation(Viewable):
    """A label for each pixel.

    Attributes:
        label_map: uint8 (H, W), category indices.
        categories: the names of all categories of the model, by index.
    """

    field: ClassVar = "segmentation"

    label_map: UInt8
    categories: tuple[str, ...]

    def to_proto(self) -> vision_pb2.Segmentation:
        """Return the message of the same name, with the label map as a palette PNG."""
        height, width = self.label_map.shape
        image = Image.fromarray(self.label_map)
        image.putpalette(voc_palette().tobytes())
        label_map = encode_png(image)
        return vision_pb2.Segmentation(width=width, height=height, label_map=label_map, categories=self.categories)

    @classmethod
    def from_proto(cls, proto: vision_pb2.Segmentation) -> Segmentation:
        """Make one from the message of the same name.

        Raises:
            DataLossError: the label map is no palette PNG of the stated size.
        """
        return cls(decode_png(proto.label_map, proto.width, proto.height, mode="P"), tuple(proto.categories))

    def _table(self) -> dict[str, Any]:
        found, counts = np.unique(self.label_map, return_counts=True)
        labels = found.astype(np.int64)
        return {"label": labels, "category": categories_of(labels, self.categories), "pixels": counts}

    def _draw(self, image: Image.Image, legend: Legend | None) -> Image.Image:
        label_map, names = sampled(self.label_map, image.size), self.categories
        return render.draw_label_map(image, label_map, names, has_background=not names or has_background(names))


def _record(outcome: Segmentation) -> dict[str, Any]:
    labels, counts = np.unique(outcome.label_map, return_counts=True)
    names = [outcome.categories[i] if i < len(outcome.categories) else str(i) for i in labels.tolist()]
    pixels = dict(zip(names, counts.tolist(), strict=True))
    return {"task": "segment", "image_size": outcome.label_map.shape, "pixels": pixels}


def _summary(outcome: Segmentation) -> str:
    labels = np.unique(outcome.label_map).tolist()
    return ", ".join(outcome.categories[label] for label in labels if 0 < label < len(outcome.categories))


KIND: Final = OutcomeKind(
    Segmentation,
    ("segment",),
    ("image_size", "pixels", "label_map"),
    _record,
    _summary,
    attachment=lambda outcome: outcome.to_proto().label_map,
)
