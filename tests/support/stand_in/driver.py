"""Builds `driver.cpp` with the emulated kernels, once, and puts it behind Zoofleet's own driver class."""

from __future__ import annotations

import ctypes
import fcntl
import functools
import hashlib
import subprocess
from pathlib import Path
from unittest import mock

from tests.support.stand_in.state import gpu

from zoofleet.models.ops import _cuda

_ROOT = Path(__file__).parents[3]
_EMULATION, _KERNELS = _ROOT / "tests/ops/emulation", _ROOT / "csrc"
_SOURCE = Path(__file__).with_suffix(".cpp")


def load():
    driver = _driver()
    ctypes.c_int.in_dll(driver.library, "stand_in_version").value = gpu.driver_version
    return driver


@functools.cache
def _driver():
    # Only Zoofleet gets it: NVRTC 13 would take a library named libcuda.so.1 for a complete driver, and crash.
    library = ctypes.CDLL(str(_build()), mode=ctypes.RTLD_GLOBAL)
    with mock.patch.object(ctypes, "CDLL", return_value=library):
        return _cuda._Driver()


def _build():
    files = [_SOURCE, *sorted(path for folder in (_EMULATION, _KERNELS) for path in folder.glob("*.*"))]
    key = hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:16]
    library = _ROOT / "build" / "stand-in" / f"{key}.so"
    library.parent.mkdir(parents=True, exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            partial = library.with_suffix(".partial")
            options = ["-x", "c++", "-std=c++17", "-O2", "-ffp-contract=off", "-fPIC", "-shared"]
            includes = ["-include", _EMULATION / "emulation.h", "-I", _KERNELS, "-I", _EMULATION]
            sources = [_KERNELS / "kernels.cu", _EMULATION / "emulation.cpp", _SOURCE]
            subprocess.run(["g++", *options, *includes, "-o", partial, *sources], check=True)
            partial.replace(library)
    return library
