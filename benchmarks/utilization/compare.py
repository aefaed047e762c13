"""Measures the share of time for which a simulated GPU is busy, with remote inputs, label maps and videos.

Real commands run on `zoofleet up`, whose worker has the defaults of a GPU host with 32 cores. The device, the decoders
and the storage sleep for realistic times, multiplied by `--slowdown`. Zoofleet's own timers and CPU work are not
scaled, except for the copies to and from an ONNX model. `--baseline COMMIT` runs that commit in turns with this tree,
and needs CMake.

At any batch size, the device takes 1 ms per item for the classifier, 2 for the segmenter, 1.7 for the ONNX detector and
5 for the detector of videos. A connection carries 100 MB/s. Images and frames have few pixels, but are padded to 110 kB
and 4 Mbit/s. Each job follows a short one that loads the model, and counts from its first batch to its last good item.
Waiting for a core counts as waiting.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, chdir
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from benchmarks.harness.machine import Machine
from benchmarks.harness.slow_server import s3_environment
from benchmarks.serving.feeding import built_tree, write_yolo
from benchmarks.utilization import inputs
from benchmarks.utilization.inputs import Input
from benchmarks.utilization.store import BUCKET, Store, serving

import zoofleet

CORES: Final = 32
DEVICE_SECONDS: Final = {"classifier": 0.001, "segmenter": 0.002, "onnx": 0.0017, "detector": 0.005}
"""The device time of an item."""
IMAGE_SECONDS: Final = 0.0025
FRAME_SECONDS: Final = 0.007
"""The time in which one core decodes a web image, and a frame of 1080p."""
LATENCY_SECONDS: Final = 0.1
BYTES_PER_SECOND: Final = 100e6
"""The speed of one connection to the storage."""

MODELS: Final = {
    "classifier": "resnet18@random",
    "segmenter": "lraspp_mobilenet_v3_large@random",
    "onnx": "yolo.onnx",
    "detector": "ssdlite320_mobilenet_v3_large@random",
}
WARM_UP_SECONDS: Final = 0.3
HEARTBEAT_SECONDS: Final = 2.0
START_SECONDS: Final = 300.0
OVERTIME: Final = 2.0
"""A job is cancelled after this many times its device time."""


@dataclass(frozen=True, slots=True)
class Row:
    """A job: its kind of model, what makes its input, and where its results go."""

    model: str
    make: Callable[[Store, Path, int], Input]
    output: tuple[str, str] = ("--output-uri", "{folder}")


ROWS: Final = {
    "objects": Row("classifier", inputs.objects),
    "tar": Row("classifier", inputs.tar_shards),
    "parquet": Row("classifier", inputs.parquet_shards),
    "label-maps": Row("segmenter", inputs.local_files, ("--output-uri", f"s3://{BUCKET}/output-{{folder.name}}")),
    "onnx": Row("onnx", inputs.local_files),
    "uploads": Row("classifier", inputs.uploaded_files),
    "video-uploads": Row("detector", inputs.uploaded_videos, ("--no-annotate", "--out={folder}")),
    "video-ranges": Row("detector", inputs.stored_videos),
    "urls": Row("classifier", inputs.urls),  # last, because its hanging downloads outlast it
}


@dataclass(frozen=True, slots=True)
class Usage:
    """How a job has used the device.

    Attributes:
        batches: the start, end and items of each batch, (N, 3).
        end: when the measurement ended.
        is_complete: whether all good items have run.
        exit_time: when the command ended, if it did by itself.
    """

    batches: npt.NDArray[np.float64]
    end: float
    is_complete: bool
    exit_time: float | None = None

    def cells(self, slowdown: float) -> list[str]:
        starts, ends, counts = self.batches.T
        seconds, ends = self.end - starts[0], np.minimum(ends, self.end)
        longest = np.max(np.append(starts[1:], self.end) - ends)
        return [
            f"{np.sum(np.maximum(ends - starts, 0)) / seconds:.0%}",
            f"{counts.sum() / seconds * slowdown:,.0f}",
            f"{seconds:.1f}{'' if self.is_complete else ', cancelled'}",
            f"{max(longest, 0):.1f}",
            "" if self.exit_time is None else f"{self.exit_time - self.end:.0f}",
        ]


class Cluster:
    """`zoofleet up` of this tree, or of the sources in `tree`. `settings` are for `site/sitecustomize.py`."""

    def __init__(
        self, stack: ExitStack, root: Path, tree: Path | None, settings: dict[str, Any], workers: int = 1
    ) -> None:
        folder = Path(tempfile.mkdtemp(dir=root))
        self._log, self._batches, ready = folder / "log", folder / "batches", folder / "ready"
        self._batches.touch()
        settings = settings | {
            "log": str(self._batches),
            "is_baseline": tree is not None,
        }
        (folder / "utilization.json").write_text(json.dumps(settings))
        paths = [folder, Path(__file__).resolve().parent / "site", *([tree / "src"] if tree else [])]
        self._environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(map(str, paths)),
            "ZOOFLEET_EXACT_ENGINE": "eager",
            "ZOOFLEET_HOST_OFFLOAD_BYTES": "0",
            "ZOOFLEET_WEIGHTS_CACHE": str(folder / "weights"),
            "XDG_STATE_HOME": str(folder / "state"),
        }
        options = ("--port", "0", "--data-dir", str(folder / "data"), "--uri-network", "127.0.0.0/8")
        sizes = ("--workers", str(workers), "--threads", str(settings["cores"] // workers))
        up = self._start("up", *options, *sizes, "--ready-file", str(ready))
        stack.callback(up.wait)
        stack.callback(up.terminate)
        while not (ready.exists() and ready.read_text()):
            if up.poll() is not None:
                raise SystemExit(self._log.read_text())
            time.sleep(0.2)
        self.address = self._environment["ZOOFLEET_ADDRESS"] = ready.read_text().strip()

    def run(self, row: Row, given: Input, limit: float) -> Usage:
        """Run a job to its last good item, or for `limit` seconds from its first batch. Check a complete output."""
        os.truncate(self._batches, 0)
        folder = Path(tempfile.mkdtemp(dir=Path.cwd()))
        output = [word.format(folder=folder) for word in row.output]
        command = self._start(
            "submit", *given.arguments, "--model", MODELS[row.model], *output, "--output-format", "parquet"
        )
        try:
            usage = self._watch(command, given, limit)
        finally:
            command.kill()
            command.wait()
            with zoofleet.Client(self.address) as client:
                for job in client.list_jobs():
                    if not job.finished:
                        client.cancel_job(job.name)
        if usage.is_complete and not given.bad:
            rows = zoofleet.read_output(output[1].removeprefix("--out="), columns=["error"])
            assert len(rows) == rows["error"].null_count == given.good, (len(rows), given.good)
        shutil.rmtree(folder, ignore_errors=True)  # a cancelled job may still write
        return usage

    def command(self, *arguments: str) -> None:
        """Run a command to its end."""
        if self._start(*arguments).wait():
            raise SystemExit(self._log.read_text()[-5000:])

    def batches(self) -> npt.NDArray[np.float64]:
        """Return the start, end and items of each logged batch, (N, 3)."""
        return np.array(self._batches.read_text().rpartition("\n")[0].split(), float).reshape(-1, 3)

    def _watch(self, command: subprocess.Popen[bytes], given: Input, limit: float) -> Usage:
        started = time.monotonic()
        while True:
            time.sleep(0.5)
            code, now = command.poll(), time.monotonic()
            batches = self.batches()
            done = batches[:, 2].sum() >= given.good
            if code == 0 or (done and given.bad):  # hanging URLs keep their job open for minutes
                return Usage(batches, batches[-1, 1], is_complete=True, exit_time=None if code is None else now)
            if code is not None or (now > started + START_SECONDS + limit and (done or not len(batches))):
                raise SystemExit(self._log.read_text()[-5000:])
            if len(batches) and not done and now > batches[0, 0] + limit:
                return Usage(batches, now, is_complete=False)

    def _start(self, *arguments: str) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            command = [sys.executable, "-m", "zoofleet", *arguments]
            return subprocess.Popen(command, env=self._environment, stdout=log, stderr=log)


def measure(name: str, clusters: dict[str, Cluster], store: Store, seconds: float, slowdown: float) -> None:
    """Print a row for each cluster. A short job first loads the model, and a heartbeat reports its speed."""
    row, per_second = ROWS[name], 1 / (DEVICE_SECONDS[ROWS[name].model] * slowdown)
    short, long = (Path(tempfile.mkdtemp(dir=Path.cwd())) for _ in range(2))
    warm_up = (inputs.objects if name == "urls" else row.make)(store, short, round(WARM_UP_SECONDS * per_second))
    given = row.make(store, long, round(seconds * per_second))
    for version, cluster in clusters.items():
        cluster.run(row, warm_up, START_SECONDS)
        time.sleep(HEARTBEAT_SECONDS)
        usage = cluster.run(row, given, OVERTIME * given.good / per_second)
        print(f"| {name} | {version} | {' | '.join(usage.cells(slowdown))} |", flush=True)
    store.objects.clear()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=[*ROWS])
    parser.add_argument("--seconds", type=float, default=32, help="the device time of each job, after the slowdown")
    parser.add_argument("--slowdown", type=float, default=4, help="the factor of all simulated times")
    parser.add_argument("--baseline", metavar="COMMIT")
    arguments = parser.parse_args()
    if not (arguments.seconds >= 1 and 1 <= arguments.slowdown <= 10):
        parser.error("--seconds must be 1 or more, and --slowdown from 1 to 10")
    slowdown = arguments.slowdown
    print(f"On: {Machine.here()}\nSimulated times are {slowdown:g} times as long. Items/s are converted back.\n")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most_files, 65536), most_files))  # for the store's connections
    with tempfile.TemporaryDirectory(prefix="zf-utilization-") as name, ExitStack() as stack:
        root = Path(name)
        store = stack.enter_context(serving(Store(LATENCY_SECONDS * slowdown, BYTES_PER_SECOND / slowdown)))
        os.environ.update(s3_environment(store.url()) | {"no_proxy": "*", "NO_PROXY": "*"})
        (root / "work").mkdir()
        stack.enter_context(chdir(root / "work"))
        write_yolo(Path(MODELS["onnx"]))
        settings = {
            "device": {model: seconds * slowdown for model, seconds in DEVICE_SECONDS.items()},
            "image_seconds": IMAGE_SECONDS * slowdown,
            "frame_seconds": FRAME_SECONDS * slowdown,
            "slowdown": slowdown,
            "cores": CORES,
        }
        clusters = {"this tree": Cluster(stack, root, None, settings)}
        if arguments.baseline:
            clusters[arguments.baseline] = Cluster(stack, root, built_tree(arguments.baseline), settings)
        print("| row | version | device busy | items/s | seconds | longest idle, s | until exit, s |")
        print("| --- " * 7 + "|")
        for row in arguments.rows:
            measure(row, clusters, store, arguments.seconds, slowdown)


if __name__ == "__main__":
    main()
