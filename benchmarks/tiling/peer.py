"""Runs supervision's InferenceSlicer in an environment of its own. The model is the parent's, behind stdin and stdout.

Arguments: an image as a .npy file, the tile size and the overlap in pixels. It writes a line for each tile, with the
path of its pixels, and reads that tile's detections. Its last line has the detections of each way of merging.
"""

import hashlib
import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import supervision as sv  # type: ignore[import-not-found]

IMAGE, SIZE, OVERLAP = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
MERGES = {
    "NMS by IoU (default)": ("non_max_suppression", "IOU"),
    "NMS by IoS": ("non_max_suppression", "IOS"),
    "NMM by IoS": ("non_max_merge", "IOS"),
}
answers: dict[bytes, Any] = {}


def detect(tile: Any) -> Any:
    """Return a tile's detections. All ways of merging share them."""
    key = hashlib.sha256(tile.tobytes()).digest()
    if key not in answers:
        np.save(path := IMAGE.with_name("tile.npy"), tile)
        print(json.dumps({"tile": str(path)}), flush=True)
        answers[key] = json.loads(input())
    boxes, scores, labels = answers[key]
    return sv.Detections(np.reshape(boxes, (-1, 4)), confidence=np.array(scores), class_id=np.array(labels, int))


merged = {}
for name, (method, metric) in MERGES.items():
    found = sv.InferenceSlicer(detect, SIZE, OVERLAP, method, overlap_metric=metric)(np.load(IMAGE))
    merged[name] = [found.xyxy.tolist(), found.class_id.tolist()] if len(found) else [[], []]
print(json.dumps(merged))
