"""Tracking accuracy against supervision's ByteTrack, on two MOT15 sequences at 25, 5 and 1 frames per second.

motmetrics ships the ground truth of TUD-Campus and TUD-Stadtmitte, but no detector's output. Both trackers get:

- recorded: the boxes of the tracker output that motmetrics ships, without their IDs, all with a score of 0.9;
- simulated: the true boxes with noise, misses, false positives and varying scores.

Lower rates take every 5th or 25th frame, once from each possible first frame, and the scores pool all runs.
"""

import argparse
import json
import subprocess
from pathlib import Path

import numpy as np

from zoofleet._tracking.tracking import Tracker

RATE = 25
THRESHOLD = 0.5


def by_frame(rows, count):
    """Return the IDs and boxes (x0, y0, x1, y1) of each frame."""
    rows = np.array(rows)
    rows[:, 4:] += rows[:, 2:4]
    return [(rows[rows[:, 0] == frame, 1], rows[rows[:, 0] == frame, 2:]) for frame in range(1, count + 1)]


def simulated(boxes, random):
    """Return boxes and scores: corners off by 5% of the size, 10% missed, and a false box in every third frame."""
    sizes = np.tile(boxes[:, 2:] - boxes[:, :2], 2)
    found = (boxes + random.normal(0, 0.05, boxes.shape) * sizes)[random.random(len(boxes)) > 0.1]
    scores = random.beta(5, 1.5, len(found))
    if random.random() < 1 / 3:
        corner = random.uniform([0, 100], [580, 300])
        found = np.vstack([found, [*corner, *(corner + np.array([60, 170]) * random.uniform(0.6, 1.4))]])
        scores = np.append(scores, random.beta(2, 3))
    return found, scores


def runs_of(sequence, source, step):
    """Yield the truth, the detections and Zoofleet's tracks for each first frame."""
    count = int(max(row[0] for row in sequence["gt"]))
    truth, random = by_frame(sequence["gt"], count), np.random.default_rng(0)
    if source == "recorded":
        detections = [(boxes, np.full(len(boxes), 0.9)) for _, boxes in by_frame(sequence["test"], count)]
    else:
        detections = [simulated(boxes, random) for _, boxes in truth]
    for first in range(step):
        tracker, tracks = Tracker(THRESHOLD), []
        for index, (boxes, scores) in enumerate(detections[first::step]):
            ids = np.array(tracker.update(boxes, scores, np.zeros(len(boxes), np.int64), index * step / RATE), int)
            tracks.append((ids[ids > 0], boxes[ids > 0]))
        yield {
            "rate": RATE // step,
            "threshold": THRESHOLD,
            "truth": truth[first::step],
            "detections": detections[first::step],
            "zoofleet": tracks,
        }


def main():
    """Print a table of IDF1 and MOTA."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", required=True, help="the Python of the environment with requirements.txt")
    python = parser.parse_args().peers

    def peer(command, given=None):
        text = json.dumps(given, default=np.ndarray.tolist)
        arguments = [python, Path(__file__).with_name("peer.py"), command]
        return json.loads(subprocess.run(arguments, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout)

    sequences = peer("data")
    print("| Detections | Frames/s | Zoofleet IDF1 / MOTA | ByteTrack IDF1 / MOTA |\n|---|--:|--:|--:|")
    for source in ("recorded", "simulated"):
        for step in (1, 5, 25):
            scores = peer("score", [run for sequence in sequences for run in runs_of(sequence, source, step)])
            cells = " | ".join(f"{idf1:.1f} / {mota:.1f}" for idf1, mota in scores)
            print(f"| {source} | {RATE // step} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
