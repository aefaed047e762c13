"""Measures the share of a CPU worker's lanes that are busy, on simulated machines with 4, 16 and 64 cores.

Real commands run on `zoofleet up`. The network and the decoders sleep. An item's time grows with the cores, so that all
lanes together finish `--rate` items per second, which a small machine can feed. A batch counts as one lane, whatever
its threads. Each job counts from its first batch's start to its last batch's end, after a job that loads the model.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import numpy as np
from benchmarks.harness.machine import Machine
from benchmarks.utilization import inputs
from benchmarks.utilization.compare import HEARTBEAT_SECONDS, MODELS, Cluster

import zoofleet

MODEL: Final = MODELS["classifier"]
IMAGE_SHARE: Final = 0.2
FRAME_SHARE: Final = 0.05
"""The time to decode an image and a segment's frame, as shares of the network's time."""
SMALL_JOB: Final = 100


def folder_job(cluster: Cluster, folder: Path, count: int) -> None:
    inputs.photos(folder, count)
    cluster.command("submit", str(folder), "--model", MODEL, "--no-annotate", "--out", f"{folder}-out")


def uploaded_job(cluster: Cluster, folder: Path, count: int) -> None:
    with zoofleet.Client(cluster.address) as client:
        job = client.create_job(map(Path.read_bytes, inputs.photos(folder, count)), [MODEL])
        assert sum(not result.error for result in client.read_results(job.name, follow=True)) == count


def stream(cluster: Cluster, folder: Path, count: int) -> None:
    with zoofleet.Client(cluster.address) as client:
        assert sum(not result.error for result in client.stream(MODEL, inputs.photos(folder, count))) == count


def video_job(cluster: Cluster, folder: Path, count: int, verb: str = "submit") -> None:
    video = inputs.long_video(folder, count)
    cluster.command(verb, str(video), "--model", MODEL, "--no-annotate", "--out", f"{folder}-out")


def video_ranges(cluster: Cluster, folder: Path, count: int) -> None:
    video = inputs.long_video(folder, count)
    cluster.command("submit", "--manifest", str(video), "--model", MODEL, "--output-uri", f"{folder}-out")


ROWS: Final[dict[str, Callable[[Cluster, Path, int], None]]] = {
    "folder": folder_job,
    "upload": uploaded_job,
    "stream": stream,
    "video": video_job,
    "100-photos": lambda cluster, folder, _: folder_job(cluster, folder, SMALL_JOB),
}
MORE_ROWS: Final[dict[str, Callable[[Cluster, Path, int], None]]] = {
    "video-ranges": video_ranges,
    "video-call": lambda cluster, folder, count: video_job(cluster, folder, count, "video"),  # its decoder is real
}


def measure(cluster: Cluster, row: str, folder: Path, count: int, cores: int) -> None:
    earlier = len(cluster.batches())
    (ROWS | MORE_ROWS)[row](cluster, folder, count)
    starts, ends, counts = cluster.batches()[earlier:].T
    edges = np.linspace(starts.min(), ends.max(), 11)
    busy = np.diff([np.sum(np.clip(edge, starts, ends) - starts) for edge in edges]) / np.diff(edges) / cores
    peak = max(np.sum((starts <= start) & (start < ends)) for start in starts)
    tenths = " ".join(f"{100 * each:.0f}" for each in busy)
    print(f"| {row} | {cores} | {busy.mean():.1%} | {tenths} | {peak} | {counts.mean():.1f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=[*ROWS, *MORE_ROWS], default=[*ROWS])
    parser.add_argument("--cores", nargs="+", type=int, default=[4, 16, 64])
    parser.add_argument("--workers", type=int, default=1, help="they divide the cores")
    parser.add_argument("--rate", type=int, default=100, help="items per second if all lanes are busy")
    parser.add_argument("--seconds", type=int, default=15, help="the duration of each job at that rate")
    arguments = parser.parse_args()
    if min(arguments.workers, arguments.rate, arguments.seconds, *arguments.cores) < 1:
        parser.error("all numbers must be 1 or more")
    if any(cores % arguments.workers for cores in arguments.cores):
        parser.error("--cores must be multiples of --workers")
    print(f"On: {Machine.here()}\n\n| row | cores | lanes busy | in each tenth, % | most at once | items per batch |")
    print("| --- " * 6 + "|")
    for cores in arguments.cores:
        seconds = cores / arguments.rate
        settings = {
            "cores": cores,
            "lane_seconds": seconds,
            "image_seconds": IMAGE_SHARE * seconds,
            "frame_seconds": FRAME_SHARE * seconds,
        }
        with tempfile.TemporaryDirectory(prefix="zf-lanes-") as root, ExitStack() as stack:
            cluster = Cluster(stack, Path(root), None, settings, arguments.workers)
            uploaded_job(cluster, Path(tempfile.mkdtemp(dir=root)), 2 * SMALL_JOB)
            time.sleep(HEARTBEAT_SECONDS)
            for row in arguments.rows:
                measure(cluster, row, Path(tempfile.mkdtemp(dir=root)), arguments.rate * arguments.seconds, cores)


if __name__ == "__main__":
    main()
