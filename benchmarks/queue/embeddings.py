"""Measures the memory of the scheduler and Redis while a job writes embeddings of 2,048 numbers to Parquet.

The worker is a real one around a model that costs nothing (`benchmarks/harness/noop_model.py`). There is no blob store.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import psutil
from benchmarks.harness.machine import Machine
from benchmarks.harness.noop_model import MODEL, SCHEDULER, free_port, process_seconds, start
from benchmarks.queue.manifest import write_manifest
from pyarrow import compute, parquet

from zoofleet import AsyncClient, Classify, Manifest, Output, OutputFormat
from zoofleet._local.redis_server import RedisServer


def peak_mib(process: psutil.Process) -> float:
    """Return the largest resident size that a process has had."""
    (kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    return int(kib) / 1024


def check(folder: Path, count: int) -> None:
    """Exit unless the output has one vector for each item."""
    items: list[str] = []
    for part in folder.glob("part-*.parquet"):
        table = parquet.read_table(part, columns=["item", "embedding"])
        if compute.list_value_length(table["embedding"]).unique().to_pylist() != [2048]:
            raise SystemExit(f"{part.name} has rows without a vector of 2,048 numbers")
        items += table["item"].to_pylist()
    if sorted(map(int, items)) != list(range(count)):
        raise SystemExit(f"the output has {len(items)} rows for {count} items")


async def run(count: int) -> None:
    """Start everything, run one job, and print what it took."""
    with tempfile.TemporaryDirectory(prefix="zf-embeddings-") as name, ExitStack() as stack:
        folder, address = Path(name), f"127.0.0.1:{free_port()}"
        redis = stack.enter_context(RedisServer(folder / "redis"))
        allowed = {"uri_prefixes": [folder.as_uri()]}
        scheduler = {"address": address, "redis_url": redis.url, "output_prefixes": [folder.as_uri()], **allowed}
        worker = {"schedulers": [address], "address": f"127.0.0.1:{free_port()}", "seconds": 0, **allowed}
        processes = {
            "scheduler": start(stack, ["-c", SCHEDULER, json.dumps(scheduler)], folder / "scheduler.log"),
            "Redis": psutil.Process(redis.pid),
        }
        start(stack, ["-m", "benchmarks.harness.noop_model", "--worker", json.dumps(worker)], folder / "worker.log")
        async with AsyncClient(address) as client:
            await client.wait_ready(60)
            manifest = Manifest(write_manifest(folder, count))
            output = Output((folder / "out").as_uri(), OutputFormat.PARQUET)
            began = time.perf_counter()
            job = await client.create_job(manifest, [Classify(MODEL, embed=True)], output=output)
            job = await client.wait_output(job.name)
        print(f"{job.state.name}: {job.committed_count} embeddings in {time.perf_counter() - began:.0f} s")
        for role, process in processes.items():
            print(f"{role}: {peak_mib(process):.0f} MiB at most, {process_seconds(process):.0f} s of CPU")
        check(folder / "out", count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=int, default=200_000)
    arguments = parser.parse_args()
    print(f"On: {Machine.here()}\n")
    asyncio.run(run(arguments.items))


if __name__ == "__main__":
    main()
