"""The tuned preprocessing and post-processing of YOLO for the ONNX Runtime and OpenVINO scripts."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np

SIDE, GRAY, THRESHOLD, IOU = 640, 114, 0.25, 0.7
cv2.setNumThreads(1)


def find_objects(path: Path, run: Callable[[np.ndarray], Any]) -> list[Any]:
    """Return the box, score and label of each object in an image. `run` runs the model."""
    image = cv2.imread(str(path))
    scale = SIDE / max(image.shape[:2])
    height, width = (round(side * scale) for side in image.shape[:2])
    top, left = (SIDE - height) // 2, (SIDE - width) // 2
    canvas = np.full((SIDE, SIDE, 3), GRAY, np.uint8)
    canvas[top : top + height, left : left + width] = cv2.resize(image, (width, height))
    pixels = np.multiply(canvas.transpose(2, 0, 1)[None, ::-1], np.float32(1 / 255), order="C")
    output = run(pixels)[0][0]
    rows = output[:, output[4:].max(axis=0) > THRESHOLD].T
    scores, labels = rows[:, 4:].max(axis=1), rows[:, 4:].argmax(axis=1)
    boxes = np.hstack([rows[:, :2] - rows[:, 2:4] / 2 - (left, top), rows[:, 2:4]]) / scale
    kept = cv2.dnn.NMSBoxesBatched(boxes, scores, labels, THRESHOLD, IOU)[:300]
    return [(boxes[i].tolist(), float(scores[i]), int(labels[i])) for i in kept]
