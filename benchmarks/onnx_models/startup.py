"""Twenty photos from start to exit: `zoofleet submit` on a temporary cluster against `yolo predict`.

Both run the same ONNX file at a score threshold of 0.25, and save annotated images. They take turns, after one run each
that adds the model and compiles their modules.
"""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from benchmarks.harness.machine import Machine
from benchmarks.onnx_models import exports

from zoofleet._local.redis_server import find_redis_server

PHOTOS: Final = 20
ON_LOOPBACK: Final = (*exports.OFFLINE, "sh", "-c", 'PATH=$PATH:/usr/sbin ip link set lo up && exec "$@"', "sh")


def run(command: list[str], folder: Path) -> tuple[float, float]:
    """Return the elapsed and CPU seconds of a command with all of its processes."""
    environment = exports.ENVIRONMENT | {"ZOOFLEET_DATA_DIR": str(folder / "data"), "YOLO_CONFIG_DIR": str(folder)}
    for name in ("PYTHONDONTWRITEBYTECODE", "ZOOFLEET_ADDRESS"):
        environment.pop(name, None)
    before, began = os.times(), time.perf_counter()
    ended = subprocess.run(
        [*ON_LOOPBACK, *command], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    seconds, after = time.perf_counter() - began, os.times()
    if ended.returncode:
        raise SystemExit(ended.stdout + ended.stderr)
    return seconds, after.children_user + after.children_system - before.children_user - before.children_system


def main() -> None:
    parser = exports.parser(__doc__)
    parser.add_argument("--model", type=Path, help="an ONNX file of Ultralytics; by default, YOLO11n is exported")
    parser.add_argument("--runs", type=int, default=5)
    arguments = parser.parse_args()
    model = (arguments.model or next(exports.exported("yolo11n", arguments).glob("*.onnx"))).resolve()
    zoofleet, yolo = (
        str(Path(sys.executable).with_name("zoofleet")),
        str(Path(arguments.peers).absolute().with_name("yolo")),
    )
    find_redis_server()  # may need the network
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        (folder / "photos").mkdir()
        for photo in exports.spread(arguments.photos, PHOTOS):
            shutil.copy(photo, folder / "photos")
        run([yolo, "settings", "sync=False"], folder)
        commands = {
            "zoofleet submit": [zoofleet, "submit", "photos", "-m", str(model), "--score-threshold", "0.25"],
            "yolo predict": [yolo, "predict", "source=photos", f"model={model}", f"project={folder / 'out'}"],
        }
        runs: dict[str, list[tuple[float, float]]] = {name: [] for name in commands}
        for _ in range(1 + arguments.runs):
            for name, command in commands.items():
                runs[name].append(run(command, folder))
                if (count := len(list(folder.glob("out/**/*.jpg")))) != PHOTOS:
                    raise SystemExit(f"{name} saved {count} of {PHOTOS} images")
                shutil.rmtree(folder / "out")
    print(f"{Machine.here()}\n\n| Command | Median seconds | Range | CPU seconds | First run |\n|---|--:|--:|--:|--:|")
    for name, (first, *later) in runs.items():
        seconds, cpu = zip(*later, strict=True)
        median = statistics.median(seconds)
        spread = f"{min(seconds):.1f}–{max(seconds):.1f}"
        print(f"| `{name}` | {median:.1f} | {spread} | {statistics.median(cpu):.1f} | {first[0]:.1f} |")


if __name__ == "__main__":
    main()
