"""The CPU cores that this process may use."""

from __future__ import annotations

import math
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_CGROUP: Final = Path("/sys/fs/cgroup")
_OWN_CGROUPS: Final = Path("/proc/self/cgroup")
_QUOTA_FILES: Final = {"": ("cpu.max",), "cpu": ("cpu.cfs_quota_us", "cpu.cfs_period_us")}
"""The files with the quota and its period, by the controller of cgroups v2 and v1."""


def available_cores() -> int:
    """Return the cores that the process may run on, or its container's CPU quota, rounded up, if that is less."""
    cores = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    for controller, names in _QUOTA_FILES.items():
        for folder in cgroup_folders(controller):
            with suppress(OSError, ValueError):  # no such file, or "max"
                quota, period = (int(word) for name in names for word in (folder / name).read_bytes().split())
                if quota > 0:
                    cores = min(cores, math.ceil(quota / period))
    return cores


def cgroup_folders(controller: str) -> list[Path]:
    """Return the process's cgroup and its ancestors. A container's limit is at the root, a systemd unit's below it."""
    own = Path()
    with suppress(OSError, ValueError):
        for line in _OWN_CGROUPS.read_text(encoding="utf-8").splitlines():
            _, controllers, path = line.split(":", 2)
            if controller in controllers.split(","):
                own = Path(path.lstrip("/"))
    return [_CGROUP / controller / each for each in (own, *own.parents)]
