"""Annotated images show the pixels that the model saw."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from zoofleet._cli.output import ResultWriter
from zoofleet._media.images import decode_image
from zoofleet._values.results import Result, Segmentation

INPUTS = Path(__file__).parents[1] / "data" / "inputs"


def annotate(path, folder):
    """Write a result that draws nothing on the image, and return its record."""
    writer = ResultWriter(folder, lambda _: path)
    writer.write(Result("item", "model@random", Segmentation(np.zeros((240, 320), np.uint8), ("background",))))
    writer.close()
    return json.loads((folder / "results.jsonl").read_text())


@pytest.mark.parametrize(
    "name", ["sixteen-bit.png", "twelve-bit.png", "black-on-clear.png", "no-end-marker.jpg", "phone/IMG_2.HEIC"]
)
def test_the_annotated_image_is_the_decoded_one(name, tmp_path):
    with Image.open(tmp_path / annotate(INPUTS / name, tmp_path)["annotated"]) as picture:
        pixels = np.asarray(picture.crop((0, 0, 320, 240))).astype(int)
    assert np.abs(pixels - np.asarray(decode_image((INPUTS / name).read_bytes(), 10**6))).mean() < 4


def test_an_image_that_cannot_be_decoded_is_reported(tmp_path):
    assert "camera raw" in annotate(INPUTS / "thumbnail-first.dng", tmp_path)["annotation_error"]
