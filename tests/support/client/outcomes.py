"""An example outcome of each task."""

from __future__ import annotations

from typing import Any

import numpy as np

from zoofleet._media.rle import encode
from zoofleet._values.results import Classification, Detections, Flow, Outcome, Segmentation
from zoofleet._wire.status import error_result
from zoofleet.errors import ZoofleetError
from zoofleet.v1 import vision_pb2


def message(item_id: str, model: str, outcome: Outcome | ZoofleetError) -> vision_pb2.Result:
    """Return a result as a scheduler sends it."""
    if isinstance(outcome, ZoofleetError):
        return error_result(item_id, model, outcome)
    fields: dict[str, Any] = {outcome.field: outcome.to_proto()}
    return vision_pb2.Result(item_id=item_id, model=model, **fields)


def detections(**changes: Any) -> Detections:
    mask = np.zeros((4, 6), dtype=np.bool_)
    mask[1:3, 2:5] = True
    fields: dict[str, Any] = {
        "image_size": (4, 6),
        "boxes": np.array([[2, 1, 5, 3]], dtype=np.float32),
        "scores": np.array([0.5], dtype=np.float32),
        "labels": np.array([7]),
        "categories": ("train",),
        "rles": (encode(mask),),
    }
    return Detections(**fields | changes)


OUTCOMES: list[Outcome] = [
    Classification(np.array([3, 1]), np.array([0.75, 0.25], dtype=np.float32), ("c", "a")),
    Segmentation(np.arange(24, dtype=np.uint8).reshape(4, 6), ("background", "cat")),
    detections(),
    detections(rles=None),
    detections(
        keypoints=np.ones((1, 2, 3), dtype=np.float32),
        keypoint_scores=np.ones((1, 2), dtype=np.float32),
        keypoint_names=("nose", "tail"),
    ),
    Flow(np.array([[[0.5, -2]], [[1, 3]]], dtype=np.float32)),
]
