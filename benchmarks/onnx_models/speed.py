"""Compares a YOLO11n job with Ultralytics' predict and a tuned ONNX Runtime script, on one ONNX file.

All three are warm, use every core, and take turns on the same photos. The job is timed from its upload to its last
result, and its CPU time includes the client, the scheduler and Redis. The weights are random, and give about 45 boxes
per photo. Fails if the job is slower than predict, or below 0.9 times the script's speed.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import psutil
from benchmarks.harness.cluster import cluster
from benchmarks.onnx_models.exports import ENVIRONMENT, HERE, OFFLINE, exported, parser, spread

from zoofleet import AsyncClient, Detect, Detections

MODEL: Final = "onnx_detector@yolo11n"
CORES: Final = len(os.sched_getaffinity(0))
TARGETS: Final = {"ultralytics": 1.0, "script": 0.9}
WARMUP_PHOTOS: Final = 8


async def job(client: AsyncClient, folder: Path) -> int:
    task = Detect(MODEL, score_threshold=0.25, max_detections=300)
    created = await client.create_job(await asyncio.to_thread(lambda: sorted(folder.iterdir())), [task])
    boxes = 0
    async for result in client.read_results(created.name, follow=True):
        if not isinstance(result.outcome, Detections):
            raise SystemExit(f"{result.item_id}: {result.error}")
        boxes += len(result.outcome)
    return boxes


def ask(peer: subprocess.Popen[str], folder: Path) -> int:
    assert peer.stdout is not None
    print(folder, file=peer.stdin, flush=True)
    for line in peer.stdout:
        if line.startswith("found "):
            return int(line.split()[1])
    raise SystemExit("a peer has ended")


def start(name: str, file: Path, arguments: argparse.Namespace) -> subprocess.Popen[str]:
    command = [*OFFLINE, arguments.peers, HERE / "speed_peer.py", name, file, str(CORES)]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=ENVIRONMENT)


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants. Those whose turn it is not are idle."""
    own = psutil.Process()
    return float(sum(sum(each.cpu_times()[:2]) for each in (own, *own.children(recursive=True))))


def copied(photos: list[Path], folder: Path) -> Path:
    folder.mkdir()
    for photo in photos:
        shutil.copy(photo, folder)
    return folder


async def measure(work: Path, arguments: argparse.Namespace) -> bool:
    """Print the table, and return whether the targets are met."""
    file, photos = exported("yolo11n", arguments) / "best.onnx", spread(arguments.photos, arguments.count)
    warmup, folder = copied(photos[:WARMUP_PHOTOS], work / "warmup"), copied(photos, work / "photos")
    rounds = defaultdict(list)
    async with cluster(work, 1, CORES, has_weights=True) as servers:
        with ExitStack() as stack:
            peers = {name: stack.enter_context(start(name, file, arguments)) for name in TARGETS}
            contestants: dict[str, Callable[[Path], Awaitable[int]]] = {"zoofleet": partial(job, servers.client)}
            contestants |= {name: partial(asyncio.to_thread, ask, peer) for name, peer in peers.items()}
            await servers.client.add_weights(MODEL, file)
            for run in contestants.values():
                await run(warmup)
            for _ in range(arguments.rounds):
                for name, run in contestants.items():
                    cpu, wall = cpu_seconds(), time.perf_counter()
                    boxes = await run(folder)
                    rounds[name].append((time.perf_counter() - wall, cpu_seconds() - cpu, boxes))
    print("| | Images/s | Range | CPU ms per image | Boxes |\n|---|--:|--:|--:|--:|")
    speed = {}
    for name, measured in rounds.items():
        speeds = sorted(len(photos) / wall for wall, _, _ in measured)
        speed[name], cpu = statistics.median(speeds), statistics.median(each[1] for each in measured)
        cells = f"{speed[name]:.1f} | {speeds[0]:.1f}–{speeds[-1]:.1f} | {cpu / len(photos) * 1e3:.0f}"
        print(f"| {name} | {cells} | {measured[0][2]} |")
    for name, target in TARGETS.items():
        print(f"zoofleet / {name}: {speed['zoofleet'] / speed[name]:.2f} (target {target})")
    return all(speed["zoofleet"] >= target * speed[name] for name, target in TARGETS.items())


def main() -> None:
    options = parser(__doc__)
    options.add_argument("--count", type=int, default=120, help="photos per round")
    options.add_argument("--rounds", type=int, default=3)
    with tempfile.TemporaryDirectory() as folder:
        raise SystemExit(0 if asyncio.run(measure(Path(folder), options.parse_args())) else "a target was missed")


if __name__ == "__main__":
    main()
