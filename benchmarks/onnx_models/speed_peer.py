"""Detects objects with an ONNX file of YOLO. Runs in the peers' environment.

Usage: speed_peer.py ultralytics|script FILE CORES

For each line of standard input, which is a folder of photos, it prints `found` and the number of boxes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from functools import cache
from multiprocessing import Pool
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import onnxruntime

SIDE, GRAY, THRESHOLD, IOU = 640, 114, 0.25, 0.7
cv2.setNumThreads(1)


@cache
def session() -> onnxruntime.InferenceSession:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(sys.argv[2], options)


def run_session(pixels: np.ndarray) -> Any:
    return session().run(None, {"images": pixels})


def detect(path: Path, run: Callable[[np.ndarray], Any] = run_session) -> list[Any]:
    """The tuned script: one process per core runs this with a one-thread session."""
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


def serve(run: Callable[[Path], Iterable[Any]]) -> None:
    for line in sys.stdin:
        print("found", sum(map(len, run(Path(line.strip())))), flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "ultralytics":
        from ultralytics import YOLO

        yolo = YOLO(sys.argv[2], task="detect")
        serve(lambda folder: yolo.predict(folder, stream=True, verbose=False))
    else:
        with Pool(int(sys.argv[3])) as pool:
            serve(lambda folder: pool.imap_unordered(detect, sorted(folder.iterdir())))
