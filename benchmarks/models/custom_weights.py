"""Time and scheduler memory of adding a 170 MB checkpoint (Mask R-CNN) to a cluster."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from pathlib import Path

import torch
from benchmarks.harness.cluster import cluster

from zoofleet.models import get_model

BUILDER = "maskrcnn_resnet50_fpn"


async def measure(folder: Path) -> None:
    path = folder / "mine.pth"
    torch.save(get_model(BUILDER, num_classes=3, weights_backbone=None).state_dict(), path)
    os.environ["ZOOFLEET_BLOB_URI"] = str(folder / "blobs")
    os.environ["ZOOFLEET_WEIGHTS_CACHE"] = str(folder / "cache")
    async with cluster(folder, workers=1, threads=min(os.cpu_count() or 1, 4)) as running:
        (scheduler,), (worker,) = running.roles["scheduler"], running.roles["worker"]
        before = peak = scheduler.memory_info().rss
        stages: dict[str, float] = {}
        start = time.monotonic()

        def note(stage: str, *_: object) -> None:
            stages.setdefault(stage, time.monotonic() - start)

        adding = asyncio.create_task(running.client.add_weights(f"{BUILDER}@mine", path, on_progress=note))
        while not (await asyncio.wait([adding], timeout=0.01))[0]:
            peak = max(peak, scheduler.memory_info().rss)
        await adding
        print(f"added {path.stat().st_size / 1e6:.0f} MB in {time.monotonic() - start:.1f} s")
        print("stages began at:", ", ".join(f"{stage} {seconds:.1f} s" for stage, seconds in stages.items()))
        times = worker.cpu_times()
        print(f"conversion CPU time: {times.children_user + times.children_system:.1f} s")
        print(f"scheduler memory: +{(peak - before) / 2**20:.0f} MiB")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(measure(Path(temporary)))
