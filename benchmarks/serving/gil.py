"""Measures a CPU worker's serial time per image with real models, and the cores at which it becomes the limit.

The serial time is the CPU time for which the worker, or an ONNX model's process, holds its GIL. The limit is the CPU
time of both, divided by the larger serial time. Each model runs twice on the photos, and the second job counts. Needs a
C compiler.
"""

from __future__ import annotations

import argparse
import shlex
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness.machine import Machine
from benchmarks.serving.feeding import Cluster, build_clock

import zoofleet


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("photos", help="a folder")
    parser.add_argument("models", nargs="+", help="each a name or a file, with any options of `submit`, as one word")
    arguments = parser.parse_args()
    print(f"On: {Machine.here()}\n\n| model | CPU, ms | worker's GIL, ms | model process's GIL, ms | limit, cores |")
    print("| --- " * 5 + "|")
    with tempfile.TemporaryDirectory(prefix="zf-gil-") as root, ExitStack() as stack:
        build_clock(Path(root))
        variables = {"FEEDING_REAL_NETWORKS": "1", "ZOOFLEET_EXACT_ENGINE": "auto", "ZOOFLEET_THREADS": "2"}
        cluster = Cluster(stack, Path(root), None, ZOOFLEET_DEVICE="cpu", **variables)
        for model in map(shlex.split, arguments.models):
            command = ("submit", arguments.photos, "--no-annotate", "--model", *model, "--out")
            cluster.worker_costs(*command, tempfile.mkdtemp(dir=root))
            costs = cluster.worker_costs(*command, output := tempfile.mkdtemp(dir=root))
            cpu, gil = 1000 * costs.T / len(zoofleet.read_output(output))
            cells = f"{cpu.sum():.1f} | {gil[0]:.2f} | {gil[1:].sum():.2f} | {cpu.sum() / gil.max():.0f}"
            print(f"| {Path(model[0]).name} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
