"""Installs the programs of the test cluster into Zoofleet's cache folder, and nothing into the system."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from zoofleet._local.conda_forge import program

CLIENTS = {"helm": "kubernetes-helm=4", "kubectl": "kubernetes-client=1"}
CONTROL_PLANE = {"etcd": "etcd=3", "kube-apiserver": "kubernetes-server=1.34"}
NODE = {"kubelet": "kubernetes-server=1.34", "coredns": "coredns=1", "redis-server": "redis-server=8"}
DEBIAN = ["busybox-static", "containerd", "containernetworking-plugins", "iproute2", "nftables", "runc"]


def conda_forge(programs: dict[str, str]) -> list[Path]:
    """Install programs, given with their packages, and return the folders that hold them."""
    return [program(name, package).parent for name, package in programs.items()]


def debian(folder: Path) -> None:
    """Unpack the node's Debian packages and their missing dependencies. Unlike installing, that starts no service."""
    if (folder / "installed").exists():
        return
    if not shutil.which("apt-get"):
        sys.exit("The test cluster needs apt-get. To use another cluster: make test-kubernetes CONTEXT=NAME")
    with tempfile.TemporaryDirectory() as work:
        for name in ("lists", "archives"):
            Path(work, name, "partial").mkdir(parents=True)
        Path(work).chmod(0o755)  # apt downloads as another user
        options = [f"Dir::State::Lists={work}/lists", f"Dir::Cache={work}", "Debug::NoLocking=1"]
        apt = ["apt-get", "-qq", *(f"--option={option}" for option in options)]
        subprocess.run([*apt, "update"], check=True)
        subprocess.run(
            [*apt, "install", "--download-only", "--reinstall", "--no-install-recommends", *DEBIAN], check=True
        )
        for package in Path(work, "archives").glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, folder], check=True)
    (folder / "installed").touch()
