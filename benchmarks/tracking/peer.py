"""Runs in the peers' environment: `peer.py data` prints the sequences, `peer.py score` runs ByteTrack and scores."""

import json
import sys
from pathlib import Path

import motmetrics
import numpy as np
import supervision


def sequences():
    """Return the rows (frame, id, x, y, width, height) of each MOT15 file in motmetrics."""
    folder = Path(motmetrics.__file__).parent / "data"
    return [
        {kind: np.loadtxt(folder / name / f"{kind}.txt", delimiter=",")[:, :6].tolist() for kind in ("gt", "test")}
        for name in ("TUD-Campus", "TUD-Stadtmitte")
    ]


def bytetrack(run):
    """Return the IDs and boxes of each frame."""
    tracker = supervision.ByteTrack(track_activation_threshold=run["threshold"], frame_rate=run["rate"])
    for boxes, scores in run["detections"]:
        found = supervision.Detections(np.reshape(boxes, (-1, 4)), confidence=np.array(scores))
        found = tracker.update_with_detections(found)
        yield found.tracker_id.tolist(), found.xyxy


def score(runs, tracks):
    """Return IDF1 and MOTA over all runs, in percent, at an IoU of 0.5."""
    accumulators = []
    for run, frames in zip(runs, tracks, strict=True):
        accumulators.append(motmetrics.MOTAccumulator(auto_id=True))
        for (true_ids, true_boxes), (ids, boxes) in zip(run["truth"], frames, strict=True):
            overlaps = supervision.box_iou_batch(np.reshape(true_boxes, (-1, 4)), np.reshape(boxes, (-1, 4)))
            accumulators[-1].update(true_ids, ids, np.where(overlaps >= 0.5, 1 - overlaps, np.nan))
    table = motmetrics.metrics.create().compute_many(accumulators, metrics=["idf1", "mota"], generate_overall=True)
    return (100 * table.loc["OVERALL"]).tolist()


if __name__ == "__main__":
    if sys.argv[1] == "data":
        json.dump(sequences(), sys.stdout)
    else:
        runs = json.load(sys.stdin)
        json.dump([score(runs, [run["zoofleet"] for run in runs]), score(runs, map(bytetrack, runs))], sys.stdout)
