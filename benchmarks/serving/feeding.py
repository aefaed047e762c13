"""Measures how fast a worker can feed a device: GIL time and CPU time per image, with a model that takes no time.

Run `scripts/bench feeding PHOTOS`. A job takes the JPEGs in PHOTOS through a real scheduler, Redis and worker, with
ResNet-50's preprocessing. GIL time is the CPU time of the worker's threads while they hold the GIL, so it holds on a
busy machine; it includes the cost of measuring. For comparison, a plain script prepares the same files with Pillow.
Needs a C compiler.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import json
import os
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final
from unittest import mock

import numpy as np
import psutil
from benchmarks.harness import noop_model
from benchmarks.harness.machine import Machine
from PIL import Image

from zoofleet import Classify, Client, Precision
from zoofleet._local.redis_server import RedisServer

MODEL: Final = "resnet50@random"
COUNTERS: Final = (256, 3)
"""For each thread: its id, its nanoseconds with the GIL, and how often it has held it."""


def worker(settings: dict[str, Any]) -> None:
    """Run a worker whose ResNets take no time, and count its GIL time in a file."""
    from zoofleet.models import ResNet
    from zoofleet.worker import WorkerConfig, serve
    from zoofleet.worker.plans.planner import Planner

    counters = np.memmap(settings.pop("counters"), np.int64, "r+", shape=COUNTERS)
    ctypes.CDLL(os.environ.pop("LD_PRELOAD")).gil_clock_start(ctypes.c_void_p(counters.ctypes.data), len(counters))
    noop_model.name_threads()
    settings["schedulers"] = tuple(settings["schedulers"])
    with (
        mock.patch.object(
            ResNet, "forward", lambda model, batch: model.fc(batch.new_zeros(len(batch), model.fc.in_features))
        ),
        mock.patch.multiple(Planner, ask=lambda *_: None, consider=lambda *_: None),
    ):
        asyncio.run(serve(WorkerConfig(device="cpu", threads=1, **settings)))


def script_milliseconds(files: Sequence[Path]) -> float:
    """Return the CPU time per image of Pillow's `draft`, one `resize` and normalization."""
    mean, std = np.float32([0.485, 0.456, 0.406]) * 255, np.float32([0.229, 0.224, 0.225]) * 255
    began = time.thread_time()
    for file in files:
        with Image.open(file) as image:
            image.draft("RGB", (232, 232))
            side = min(image.size) * 224 / 232
            left, top = (image.width - side) / 2, (image.height - side) / 2
            crop = image.convert("RGB").resize(
                (224, 224), Image.Resampling.BILINEAR, (left, top, left + side, top + side)
            )
        np.ascontiguousarray(((np.asarray(crop, np.float32) - mean) / std).transpose(2, 0, 1))
    return (time.thread_time() - began) / len(files) * 1e3


def run_job(client: Client, files: Sequence[Path], count: int, precision: Precision) -> None:
    items = (files[index % len(files)].read_bytes() for index in range(count))
    job = client.create_job(items, [Classify(MODEL, precision=precision)])
    noop_model.check([result.error for result in client.read_results(job.name)], count)
    client.delete_job(job.name)


def by_thread_name(pid: int, counts: np.ndarray[Any, Any]) -> str:
    """Return the GIL milliseconds of rows of (thread id, nanoseconds), summed by the threads' names."""
    totals: Counter[str] = Counter()
    for thread, nanoseconds in counts:
        with suppress(FileNotFoundError):  # an unused row, or a thread that has ended
            name = "main" if thread == pid else Path(f"/proc/{pid}/task/{thread}/comm").read_text().strip()
            totals[name] += nanoseconds
    return ", ".join(f"{name} {total / 1e6:.3f}" for name, total in totals.most_common() if total >= 1000)


def measure(files: Sequence[Path], count: int, decode_threads: int, folder: Path, stack: ExitStack) -> None:
    """Print a row for each precision."""
    clock = folder / "gil_clock.so"
    source = Path(noop_model.__file__).with_name("gil_clock.c")
    subprocess.run([os.environ.get("CC", "cc"), "-O2", "-shared", "-fPIC", source, "-o", clock, "-ldl"], check=True)
    counters = np.memmap(folder / "counters", np.int64, "w+", shape=COUNTERS)
    address = f"127.0.0.1:{noop_model.free_port()}"
    redis = stack.enter_context(RedisServer(folder / "redis"))
    settings: dict[str, Any] = {"address": address, "redis_url": redis.url}
    scheduler = noop_model.start(stack, ["-c", noop_model.SCHEDULER, json.dumps(settings)], folder / "scheduler.log")
    settings = {"schedulers": [address], "decode_threads": decode_threads, "counters": str(folder / "counters")}
    with mock.patch.dict(os.environ, LD_PRELOAD=str(clock)):
        command = ["-m", "benchmarks.serving.feeding", "--worker", json.dumps(settings)]
        process = noop_model.start(stack, command, folder / "worker.log")
    roles = {"client": psutil.Process(), "scheduler": scheduler, "Redis": psutil.Process(redis.pid), "worker": process}
    client = stack.enter_context(Client(address))
    client.wait_ready(300)
    run_job(client, files, max(count // 4, 1), Precision.EXACT)
    print(f"| precision | {' | '.join(roles)} | all | worker's GIL | GIL by thread | GIL handovers | images/s |")
    print("| --- " * (len(roles) + 6) + "|")
    for precision in (Precision.EXACT, Precision.FAST):
        before, held = [noop_model.process_seconds(each) for each in roles.values()], counters.copy()
        began = time.perf_counter()
        run_job(client, files, count, precision)
        rate = count / (time.perf_counter() - began)
        cpu = (np.array([noop_model.process_seconds(each) for each in roles.values()]) - before) / count * 1e3
        _, nanoseconds, holds = (counters - held).T
        threads = by_thread_name(process.pid, np.stack([counters[:, 0], nanoseconds // count], axis=1))
        cells = [f"{value:.2f}" for value in (*cpu, cpu.sum())]
        gil = f"{nanoseconds.sum() / count / 1e6:.3f} | {threads} | {holds.sum() / count:.1f}"
        print(f"| {precision.name} | {' | '.join(cells)} | {gil} | {rate:.0f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("photos", type=Path, nargs="?", help="a folder of JPEGs")
    parser.add_argument("--items", type=int, default=3000, help="images per job; files are repeated")
    parser.add_argument("--decode-threads", type=int, default=2)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker:
        worker(json.loads(arguments.worker))
        return
    files = sorted(arguments.photos.glob("*.[jJ][pP]*[gG]")) if arguments.photos else []
    if not files:
        parser.error("name a folder that contains JPEG files")
    print(f"On: {Machine.here()}\nCPU milliseconds per image, over {len(files)} files\n")
    with tempfile.TemporaryDirectory(prefix="zf-feeding-") as name, ExitStack() as stack:
        measure(files, arguments.items, arguments.decode_threads, Path(name), stack)
    print(f"\nA script with Pillow's draft mode: {script_milliseconds(files):.2f}")


if __name__ == "__main__":
    main()
