"""Measures `zoofleet submit` on a large folder: time to the first result, memory, and how CPU time grows.

The scheduler has the settings of `zoofleet up`, and the worker's model costs nothing
(`benchmarks/harness/noop_model.py`). The files have Chinese names and are hard links, so they need no disk space.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
from benchmarks.harness.machine import Machine
from benchmarks.harness.noop_model import MODEL, SCHEDULER, free_port, process_seconds, start

from zoofleet import Client
from zoofleet._local.redis_server import RedisServer

_FILE_BYTES = 50_000
_LINKS = 10_000
"""Hard links per file; ext4 allows 65,000."""


def make_photos(folder: Path, count: int) -> None:
    folder.mkdir()
    paths = [folder / f"照片{chr(0x4E00 + number // 1000)}{chr(0x4E00 + number % 1000)}.jpg" for number in range(count)]
    for number, path in enumerate(paths):
        if number % _LINKS:
            path.hardlink_to(paths[number - number % _LINKS])
        else:
            path.write_bytes(os.urandom(_FILE_BYTES))


def peak_mib(pid: int) -> float:
    """The peak resident memory of a process; 0 once it has exited."""
    with suppress(FileNotFoundError, ProcessLookupError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024
    return 0.0


def measure(count: int) -> tuple[float, float]:
    """Submit a folder to a new cluster and print a row. Returns the CPU seconds of the client and of all processes."""
    with tempfile.TemporaryDirectory(prefix="zf-folder-") as name, ExitStack() as stack:
        folder = Path(name)
        make_photos(folder / "photos", count)
        address = f"127.0.0.1:{free_port()}"
        redis = stack.enter_context(RedisServer(folder / "redis"))
        common = {"uri_prefixes": ["file:///"], "callers": "own-user"}
        settings = {"address": address, "redis_url": redis.url, "blob_uri": str(folder / "blobs"), **common}
        scheduler = start(stack, ["-c", SCHEDULER, json.dumps(settings)], folder / "scheduler.log")
        options = json.dumps({"schedulers": [address], "address": f"127.0.0.1:{free_port()}", "seconds": 0, **common})
        worker = start(stack, ["-m", "benchmarks.harness.noop_model", "--worker", options], folder / "worker.log")
        with Client(address) as client:
            client.wait_ready(120)
            while not list(client.list_workers()):
                time.sleep(0.2)
            client.classify(b"x", model=MODEL)
        services = (scheduler, worker, psutil.Process(redis.pid))
        before = sum(map(process_seconds, services))
        command = [sys.executable, "-m", "zoofleet", "submit", "photos", "-m", MODEL, "--no-annotate", "-a", address]
        results, first, memory = folder / "out" / "results.jsonl", 0.0, 0.0
        began, children = time.perf_counter(), os.times()
        environment = os.environ | {"XDG_STATE_HOME": name}
        with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL) as submit:
            while submit.poll() is None:
                if not first and results.exists() and results.stat().st_size:
                    first = time.perf_counter() - began
                memory = max(memory, peak_mib(submit.pid))
                time.sleep(0.05)
        seconds, after = time.perf_counter() - began, os.times()
        if submit.returncode or results.read_bytes().count(b"\n") != count:
            raise SystemExit(f"submit exited with {submit.returncode}, or results are missing")
        own = after.children_user + after.children_system - children.children_user - children.children_system
        total = own + sum(map(process_seconds, services)) - before
        cells = (first or seconds, seconds, own, total, memory, peak_mib(services[-1].pid))
        print(f"| {count} | {' | '.join(f'{cell:.1f}' for cell in cells)} |", flush=True)
        return own, total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, nargs="+", default=[10_000, 100_000])
    arguments = parser.parse_args()
    print(f"On: {Machine.here()}\n")
    print("| files | first result, s | all results, s | client CPU, s | total CPU, s | client, MiB | Redis, MiB |")
    print("| --- " * 7 + "|")
    cpu = [measure(count) for count in arguments.files]
    if len(cpu) > 1:
        print(f"\nCPU time, last row to first: client {cpu[-1][0] / cpu[0][0]:.1f}, total {cpu[-1][1] / cpu[0][1]:.1f}")


if __name__ == "__main__":
    main()
