"""The released commits, and their source trees."""

import subprocess
from pathlib import Path

from zoofleet.models.ops import _library

ROOT = Path(__file__).parents[2]


def listed(name):
    """Return the entries of a list in this folder."""
    lines = Path(__file__).with_name(name).read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]


RELEASES = listed("releases.txt")


def extract(revision, folder):
    """Write the sources of a commit to a new folder, and return the folder."""
    paths = ("src", "models", "scheduler", "worker", "protos")
    archive = subprocess.run(["git", "archive", revision, *paths], cwd=ROOT, capture_output=True)
    if archive.returncode:
        raise SystemExit(f"cannot read {revision}; a clone with full history is required: {archive.stderr.decode()}")
    folder.mkdir(parents=True)
    subprocess.run(["tar", "--extract", "--directory", folder], input=archive.stdout, check=True)
    return folder


def variables(tree):
    """Return the arguments of `env` that make Python import a tree's Zoofleet, with the kernels built here."""
    kernels = next(path for path in _library.built("libzoofleet_ops.so") if path.is_file())
    paths = f"{Path(__file__).with_name('site')}:{tree / 'src'}"
    return [f"PYTHONPATH={paths}", f"{_library.OVERRIDE}={kernels}"]
