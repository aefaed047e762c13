"""What a benchmark runs on."""

from __future__ import annotations

import os
import platform
import subprocess
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

import psutil

ISA = ("avx2", "avx512f", "avx512_vnni", "avx512_bf16", "amx_bf16")
"""The instructions that the speed of a network on a CPU depends on most."""


@dataclass(frozen=True, slots=True)
class Machine:
    """What a benchmark ran on."""

    cpu: str
    isa: str
    cores: int
    memory_gib: int
    system: str
    python: str
    torch: str
    grpcio: str
    commit: str

    @classmethod
    def here(cls) -> Machine:
        info = Path("/proc/cpuinfo").read_text().splitlines()
        lines = {name.strip(): value.strip() for name, _, value in (line.partition(":") for line in info)}
        flags = lines.get("flags", "").split()
        return cls(
            cpu=lines.get("model name", platform.processor()),
            isa=" ".join(name for name in ISA if name in flags) or platform.machine(),
            cores=len(os.sched_getaffinity(0)),
            memory_gib=round(psutil.virtual_memory().total / 2**30),
            system=f"{platform.system()} {platform.release().partition('-')[0]}",
            python=platform.python_version(),
            torch=version("torch"),
            grpcio=version("grpcio"),
            commit=_commit(),
        )

    def __str__(self) -> str:
        return (
            f"{self.cpu} ({self.isa}), {self.cores} cores, {self.memory_gib} GiB, {self.system}, "
            f"Python {self.python}, torch {self.torch}, grpcio {self.grpcio}, commit {self.commit}"
        )


def _commit() -> str:
    """The checkout's commit, with a + where files differ from it; not those of the docs, which benchmarks write."""
    git = ("git", "-C", str(Path(__file__).parent))
    try:
        commit = subprocess.check_output([*git, "rev-parse", "--short=10", "HEAD"], text=True).strip()
        status = ("status", "--porcelain", "--untracked-files=no", "--", ":/", ":/!docs", ":/!README.md")
        changed = subprocess.check_output([*git, *status], text=True)
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
    return commit + ("+" if changed.strip() else "")
