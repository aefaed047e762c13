"""What others' libraries get of results, and give as items."""

from __future__ import annotations

import json
import pickle
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from tests.support.client.server import Server

from zoofleet import Classify, Detections
from zoofleet._media import rle
from zoofleet.adapters import Predictor, coco_items, to_supervision, to_torchvision
from zoofleet.errors import InvalidArgumentError

MASKS = np.zeros((2, 4, 6), dtype=np.bool_)
MASKS[0, 1:3, 2:5] = MASKS[1, 0] = True


def found(count: int) -> Detections:
    """The first of two objects, with masks and keypoints."""
    return Detections(
        image_size=(4, 6),
        boxes=np.array([[2, 1, 5, 3], [0, 0, 6, 1]], dtype=np.float32)[:count],
        scores=np.array([0.9, 0.4], dtype=np.float32)[:count],
        labels=np.array([18, 1])[:count],
        categories=("dog", "person")[:count],
        rles=tuple(map(rle.encode, MASKS[:count])) or None,
        keypoints=np.ones((count, 3, 3), dtype=np.float32),
        keypoint_scores=np.ones((count, 3), dtype=np.float32),
        keypoint_names=("a", "b", "c"),
        track_ids=np.array([7, 8])[:count],
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:OpenCV:UserWarning")
def test_supervision_takes_detections() -> None:
    detections = to_supervision(found(2))
    (sure,) = detections[detections.confidence > 0.5]
    box, mask, confidence, class_id, tracker_id, data = sure
    assert box.tolist() == [2, 1, 5, 3] and float(confidence) == pytest.approx(0.9)
    assert (class_id, tracker_id) == (18, 7)
    assert data["class_name"] == "dog" and (mask == MASKS[0]).all()
    assert len(to_supervision(found(0))) == 0
    assert to_supervision(replace(found(2), track_ids=np.array([0, 8]))).tracker_id.tolist() == [-1, 8]


def test_torchvisions_form_of_detections() -> None:
    output = to_torchvision(found(2))
    assert {name: (value.dtype, tuple(value.shape)) for name, value in output.items()} == {
        "boxes": (torch.float32, (2, 4)),
        "labels": (torch.int64, (2,)),
        "scores": (torch.float32, (2,)),
        "masks": (torch.float32, (2, 1, 4, 6)),
        "keypoints": (torch.float32, (2, 3, 3)),
        "keypoints_scores": (torch.float32, (2, 3)),
    }
    assert ((output["masks"] > 0.5).squeeze(1).numpy() == MASKS).all()
    arrays = to_torchvision(found(0), tensors=False)
    assert all(isinstance(value, np.ndarray) and len(value) == 0 for value in arrays.values())


def test_a_predictor_keeps_rows_in_order_wherever_it_is_sent(server: Server) -> None:
    # What Ray Data does with a callable class: it is made by its arguments, or sent, and called with batches.
    predictor = Predictor(Classify("resnet50"), "image", server.address)
    images = [b"x" * size for size in (5, 1, 3)]
    frame = pd.DataFrame({"image": images, "name": ["a", "b", "c"]}, index=[7, 8, 9])
    for callable_ in (predictor, pickle.loads(pickle.dumps(predictor))):
        made = callable_(frame)
        assert [labels[0] for labels in made.labels] == [5, 1, 3]
        assert made.name.tolist() == ["a", "b", "c"] and made.index.tolist() == [7, 8, 9]
        assert made.error.isna().all() and "labels" not in frame
    pickle.dumps(predictor)  # also once it has a connection
    batch = {"image": np.array([*images, "missing.jpg"], dtype=object)}
    columns = predictor(batch)
    assert all(len(column) == 4 for column in columns.values())
    assert columns["error"][3]["type"] == "MediaNotFoundError" and columns["labels"][3] is None
    assert len(predictor({"image": np.array([], dtype=object)})["error"]) == 0
    with pytest.raises(InvalidArgumentError, match="no column 'image'; the batch has path"):
        predictor({"path": np.array(["a.jpg"])})


def test_a_predictor_keeps_the_users_columns_and_always_adds_the_same(server: Server) -> None:
    frame = pd.DataFrame({"image": [b"xx"], "labels": ["truth"], "duration": [9]})
    with pytest.raises(InvalidArgumentError, match="overwrite the batch's columns duration, labels; pass a prefix"):
        Predictor(Classify("resnet50"), "image", server.address)(frame)
    predictor = Predictor(Classify("resnet50"), "image", server.address, prefix="p_")
    made = predictor(frame)
    assert (made.labels[0], made.duration[0], made.p_labels[0][0]) == ("truth", 9, 2)
    for batch in (frame.assign(image="missing.jpg"), frame[:0]):
        assert list(predictor(batch)) == list(made)


def test_items_of_a_coco_dataset(tmp_path: Path) -> None:
    images = [{"id": 42, "file_name": "sub/a.jpg", "height": 4, "width": 6}]
    path = tmp_path / "instances.json"
    path.write_text(json.dumps({"images": images, "categories": [], "annotations": []}))
    (item,) = coco_items(path, tmp_path)
    assert (item.media, item.item_id) == (tmp_path / "sub" / "a.jpg", "42")
    path.write_text("[]")
    with pytest.raises(InvalidArgumentError, match="not a valid COCO annotation file"):
        list(coco_items(path, tmp_path))
