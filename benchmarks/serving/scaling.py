"""Compares two single-threaded workers with one, for concurrent calls, one stream and a bulk job.

Both clusters stay up and are measured alternately. Two workers get twice as many images, so that ramp-up weighs the
same. The model is heavy and the JPEGs are small, because decoding has an idle core next to one worker but not two.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.harness.cluster import Cluster, cluster
from benchmarks.harness.machine import Machine
from benchmarks.harness.media import make_images

from zoofleet import Classify
from zoofleet._bench.load import Load, run
from zoofleet._bench.senders import Calls, Jobs, Streams

CALLS, STREAM, JOB = "32 concurrent calls", "One stream", "Bulk job"
TIMEOUT: Final = 3600.0


async def rate(target: Cluster, way: str, task: Classify, files: Sequence[bytes], count: int) -> float:
    """Run `count` images, and return the images per second."""
    sender, concurrency, requests = {
        CALLS: (Calls(target.client, task, files), 32, count),
        STREAM: (Streams(target.client, task, files, 1), 64, count),
        JOB: (Jobs(target.client, task, files, count), 1, 1),
    }[way]
    load = Load(concurrency=concurrency, count=requests, duration=TIMEOUT, warmup=0.0, timeout=TIMEOUT)
    summary = await run(sender, load)
    if summary.error_count or summary.item_count != count:
        raise SystemExit(f"{way}: {summary.item_count} results for {count} images, {summary.codes}")
    return summary.throughput


async def measure(folder: Path, model: str, images: int) -> None:
    files = [image.read_bytes() for image in make_images(folder, 2 * images, (256, 256))]
    task = Classify(model)
    async with cluster(folder / "one", 1, 1) as one, cluster(folder / "two", 2, 1) as two:
        for each in (one, two):
            for worker in [worker async for worker in each.client.list_workers()]:
                await each.client.load_model(model, worker=worker.name)
            await rate(each, CALLS, task, files, 32)
        print("| Images/s | One worker | Two workers | Ratio |\n|---|--:|--:|--:|")
        for way in (CALLS, STREAM, JOB):
            alone, both = await rate(one, way, task, files, images), await rate(two, way, task, files, 2 * images)
            print(f"| {way} | {alone:.2f} | {both:.2f} | {both / alone:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="vit_b_16@random", help="a classifier")
    parser.add_argument("--images", type=int, default=128, help="per worker")
    arguments = parser.parse_args()
    print(f"On: {Machine.here()}\nModel: {arguments.model}\n")
    with tempfile.TemporaryDirectory(prefix="zoofleet-bench-") as name:
        asyncio.run(measure(Path(name), arguments.model, arguments.images))


if __name__ == "__main__":
    main()
