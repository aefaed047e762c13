"""Installations of only the client, from a clone without symbolic links: on Linux without a compiler, and in Wine."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import rattler
from demo import dataset
from demo.world import CATEGORIES
from tests.installs.scenario import IMAGES, ROOT, TIMEOUT

SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
UV = (sys.executable, "-m", "uv", "--quiet")
SCENARIO = Path(__file__).with_name("client_scenario.py")

WINDOWS_PYTHON = "3.11"
"""Later versions ask WMI for the platform, which ends the process in Wine 8."""


def check_without_compiler(folder: Path, environment: dict[str, str]) -> None:
    venv, empty = folder / "venv", folder / "empty"
    _call(*UV, "venv", "--python", sys.executable, venv)
    # CMake also searches the system's folders for a compiler.
    hidden = {"PATH": str(empty), "CMAKE_ARGS": "-DCMAKE_FIND_USE_CMAKE_SYSTEM_PATH=OFF"}
    build = {name: value for name, value in environment.items() if name != "CXX"} | hidden
    _call(*UV, "pip", "install", "--python", venv, f"{_clone(folder)}[parquet,video]", env=build)
    assert not list(venv.rglob("libzoofleet_ops.so"))
    _call(venv / "bin/python", SCENARIO, cwd=_inputs(folder), env=environment)


def check_windows(folder: Path, environment: dict[str, str]) -> None:
    if shutil.which("wine") is None:
        sys.exit("Wine is not installed; on Debian, run apt-get install --no-install-recommends wine wine64")
    python = folder / "python"
    asyncio.run(_install_python(python))
    extras = SETTINGS["project"]["optional-dependencies"]
    wanted = [*SETTINGS["project"]["dependencies"], *SETTINGS["build-system"]["requires"], "pip"]
    wanted += [*extras["video"], *extras["parquet"], "typer==0.21.*"]  # later ones need pydantic, which Wine 8 lacks
    target = ("--python-platform", "windows", "--python-version", WINDOWS_PYTHON, "--only-binary", ":all:")
    _call(*UV, "pip", "install", "--python", sys.executable, *target, "--target", python / "Lib/site-packages", *wanted)
    environment = {name: value for name, value in environment.items() if not name.startswith("PIP_") and name != "TZ"}
    environment |= {"WINEPREFIX": str(folder / "wine"), "WINEDEBUG": "-all", "LC_ALL": "C.UTF-8"}
    try:
        _call("wine", "winecfg", "-v", "win10", env=environment | {"WINEDLLOVERRIDES": "mscoree,mshtml="})
        environment |= {"WINEDLLOVERRIDES": "ucrtbase=n,b", "WINEPATH": f"Z:{python};Z:{python}/Library/bin"}
        offline = ("--quiet", "--no-index", "--no-build-isolation", "--no-warn-script-location")
        _call("wine", python / "python.exe", "-m", "pip", "install", *offline, ".", cwd=_clone(folder), env=environment)
        _call("wine", python / "python.exe", f"Z:{SCENARIO}", cwd=_inputs(folder), env=environment)
    finally:
        subprocess.run(["wineserver", "--kill"], env=environment, check=False)  # that of this prefix


async def _install_python(folder: Path) -> None:
    records = await rattler.solve(["conda-forge"], [f"python={WINDOWS_PYTHON}"], platforms=["win-64", "noarch"])
    await rattler.install(records, folder, platform=rattler.Platform("win-64"), show_progress=False)


def _call(*command: str | Path, **options) -> None:
    # Through a pipe, since Python in Wine cannot use every kind of file as its standard streams.
    pipes = {"input": b"", "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    run = subprocess.run(command, timeout=2 * TIMEOUT, check=False, **pipes, **options)
    print(run.stdout.decode(errors="replace"), end="", flush=True)
    run.check_returncode()


def _clone(folder: Path) -> Path:
    """Copy the working tree as Git checks it out on Windows: a link is a file that holds its target."""
    clone = folder / "clone"
    names = subprocess.check_output(["git", "ls-files", "-coz", "--exclude-standard"], cwd=ROOT, text=True)
    for name in filter(None, names.split("\0")):
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_symlink():
            (clone / name).write_text(str((ROOT / name).readlink()))
        elif (ROOT / name).exists():
            shutil.copy(ROOT / name, clone / name)
    return clone


def _inputs(folder: Path) -> Path:
    """Write the files that the scenario expects, and return their folder."""
    work = folder / "my work"
    work.mkdir()
    dataset.write_classes(work, 1, IMAGES)
    dataset.write_videos(work, 1, 1)
    images = sorted((work / "classes").glob("*/*"))
    rows = [{"image": path.read_bytes(), "label": path.parent.name} for path in images]
    pq.write_table(pa.Table.from_pylist(rows), work / "shard.parquet")
    with tarfile.open(work / "shard.tar", "w") as archive:
        for position, path in enumerate(images):
            (work / "label").write_text(path.parent.name)
            archive.add(path, f"{position}{path.suffix}")
            archive.add(work / "label", f"{position}.cls")
    (work / "labels.txt").write_text("\n".join(CATEGORIES))
    (weights,) = (ROOT / "demo/weights").glob("mobilenet_v3_small-*.safetensors")
    shutil.copy(weights, work / "my model.safetensors")
    (work / "classes").rename(work / "Fotos café 猫")
    return work
