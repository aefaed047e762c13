"""What the ONNX benchmarks need: their arguments, and exports from the peers' environment."""

from __future__ import annotations

import argparse
import os
import subprocess
import sysconfig
from pathlib import Path
from typing import Final

HERE: Final = Path(__file__).parent
REFERENCE_PHOTOS: Final = 20
OFFLINE: Final = ("unshare", "--map-root-user", "--net")
"""Runs a program without a network, so that Ultralytics neither reports usage nor installs packages."""

ENVIRONMENT: Final = {
    **os.environ,
    "BENCH_SITE_PACKAGES": sysconfig.get_path("purelib"),
    "DO_NOT_TRACK": "true",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "ORT_DISABLE_TELEMETRY": "1",
    "YOLO_AUTOINSTALL": "false",
    "YOLO_OFFLINE": "1",
}


def parser(description: str | None) -> argparse.ArgumentParser:
    result = argparse.ArgumentParser(description=description)
    result.add_argument("--peers", required=True, help=argparse.SUPPRESS)
    result.add_argument("photos", type=Path, help="a folder of JPEG photos")
    result.add_argument("--exports", type=Path, default=Path("build/onnx-exports"), help="kept for later runs")
    return result


def spread(folder: Path, count: int) -> list[Path]:
    """Return evenly spaced photos of a folder."""
    photos = sorted(folder.resolve().glob("*.jpg"))
    if len(photos) < count:
        raise SystemExit(f"{folder} has {len(photos)} .jpg files; {count} are needed")
    return photos[:: len(photos) // count][:count]


def exported(name: str, arguments: argparse.Namespace) -> Path:
    """Return the folder of a model's export. Its library's results are beside it, as NAME.npz."""
    folder: Path = arguments.exports.resolve() / name
    if not folder.with_suffix(".npz").exists():
        command = [arguments.peers, HERE / "export_peer.py", name, folder.parent]
        isolation = OFFLINE if name.startswith("yolo") else ()
        subprocess.run([*isolation, *command, *spread(arguments.photos, REFERENCE_PHOTOS)], env=ENVIRONMENT, check=True)
    return folder
