"""Measures the CPU time per frame of tracking 20 objects, with a line and a zone. A digest identifies the results."""

from __future__ import annotations

import hashlib
import time

import numpy as np

from zoofleet import Detect, Line, VideoTask, Zone
from zoofleet._tracking.tracking import TrackedTask
from zoofleet.v1 import vision_pb2

OBJECTS, FRAMES, RATE, ROUNDS = 20, 1000, 25, 3


def scene() -> list[vision_pb2.Result]:
    """Return the detections of two classes of objects that circle, jitter and are sometimes missed."""
    rng, frames = np.random.default_rng(0), []
    phases, speeds = rng.uniform(0, 7, (OBJECTS, 2)), rng.uniform(0.1, 0.4, (OBJECTS, 2))
    for frame in range(FRAMES):
        centers = (0.5 + 0.45 * np.sin(phases + speeds * frame / RATE)) * (1920, 1080)
        boxes = np.tile(centers, 2) + rng.normal((-30, -60, 30, 60), 3, (OBJECTS, 4))
        seen = np.flatnonzero(rng.random(OBJECTS) > 0.02)
        found = vision_pb2.Detections(width=1920, height=1080, boxes=boxes[seen].ravel(), labels=seen % 2)
        found.scores.extend(rng.uniform(0.48, 1, len(seen)))
        found.categories.extend(("person", "dog")[label] for label in found.labels)
        frames.append(vision_pb2.Result(detections=found))
    return frames


def main() -> None:
    line, zone = Line("middle", (0.5, 1), (0.5, 0)), Zone("left", [(0, 0.2), (0.4, 0.1), (0.5, 0.9), (0, 0.9)])
    options, times = VideoTask(Detect("ssd300_vgg16"), lines=[line], zones=[zone]).to_proto(), []
    for _ in range(ROUNDS):
        frames, task, start = scene(), TrackedTask(0.5, options), time.process_time()
        for number, result in enumerate(frames):
            task.follow(result, number / RATE)
        times.append(time.process_time() - start)
    digest = hashlib.sha256(b"".join(each.SerializeToString() for each in frames)).hexdigest()[:12]
    print(f"{1e6 * min(times) / FRAMES:.0f} µs per frame, {task.next_id - 1} tracks, results {digest}")


if __name__ == "__main__":
    main()
