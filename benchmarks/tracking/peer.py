"""Runs in the peers' environment. Reads runs as JSON, and prints each tracker's IDF1 and each peer's line counts."""

import json
import sys
from functools import partial

import motmetrics
import numpy as np
import supervision
import trackers

PEERS = {
    "ByteTrack": trackers.ByteTrackTracker,
    "OC-SORT": trackers.OCSORTTracker,
    "BoT-SORT": partial(trackers.BoTSORTTracker, enable_cmc=False),  # the cameras are fixed, and there are no images
}


def track(peer, run):
    """Return the IDs and boxes of each frame, and the crossings to the right and to the left of each line."""
    tracker, frames = peer(frame_rate=run["rate"]), []
    lines = [
        supervision.LineZone(
            supervision.Point(x, 10_000),
            supervision.Point(x, -10_000),
            triggering_anchors=[supervision.Position.BOTTOM_CENTER],
        )
        for x in run["lines"]
    ]
    for boxes, scores in run["detections"]:
        found = supervision.Detections(
            np.reshape(boxes, (-1, 4)), confidence=np.array(scores), class_id=np.zeros(len(scores), int)
        )
        found = tracker.update(found)
        found = found[found.tracker_id >= 0]
        for line in lines:
            line.trigger(found)
        frames.append((found.tracker_id.tolist(), found.xyxy))
    return frames, [[line.out_count, line.in_count] for line in lines]


def idf1(runs, tracks):
    """Return IDF1 over all runs, in percent, at an IoU of 0.5."""
    accumulators = []
    for run, frames in zip(runs, tracks, strict=True):
        accumulators.append(motmetrics.MOTAccumulator(auto_id=True))
        for (true_ids, true_boxes), (ids, boxes) in zip(run["truth"], frames, strict=True):
            overlaps = supervision.box_iou_batch(np.reshape(true_boxes, (-1, 4)), np.reshape(boxes, (-1, 4)))
            accumulators[-1].update(true_ids, ids, np.where(overlaps >= 0.5, 1 - overlaps, np.nan))
    table = motmetrics.metrics.create().compute_many(accumulators, metrics=["idf1"], generate_overall=True)
    return 100 * table.loc["OVERALL", "idf1"]


def main():
    runs = json.load(sys.stdin)
    scores = {"Zoofleet": (idf1(runs, [run["tracks"] for run in runs]), [run["counts"] for run in runs])}
    for name, peer in PEERS.items():
        tracks, counts = zip(*(track(peer, run) for run in runs), strict=True)
        scores[name] = idf1(runs, tracks), counts
    json.dump(scores, sys.stdout)


if __name__ == "__main__":
    main()
