"""Starts Zoofleet's child processes, all under the same rules. Each child has its own protocol.

- It imports from its parent's path, but never from the current folder or that of the parent's script.
- It inherits only listed variables, because the others may hold credentials.
- On Linux, its memory is limited, it writes no core dump, and the kernel kills it before its parent if memory runs out.

The servers of `zoofleet up` follow only the first rule. This file is also the script that applies the limits in the
child, so it imports only the standard library.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import os
import runpy
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_INHERITED: Final = (
    *("PATH", "HOME", "TMPDIR", "TZ", "LANG", "LC_", "XDG_CACHE_HOME", "LD_LIBRARY_PATH", "LD_PRELOAD", "GLIBC_"),
    *("PYTHONHOME", "PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX", "PYTHONUSERBASE", "PYTHONUTF8"),
    *("SYSTEMROOT", "TEMP", "TMP", "USERPROFILE"),  # of Windows
)
"""The variables that every child gets. A name that ends with an underscore is a prefix."""

TORCH_VARIABLES: Final = (
    *("CUDA_", "CUDNN_", "CUBLAS_", "NVIDIA_", "PYTORCH_", "TORCH_", "ATEN_", "OMP_", "MKL_", "ONEDNN_", "DNNL_"),
    "ZOOFLEET_OPS_LIBRARY",
)
"""The variables of a child that must compute as its worker does."""


def command(program: str, *arguments: str, memory: int | None) -> list[str]:
    """Return the command line of a child. Start it with `environment`.

    Args:
        program: the name of a module, or the path of a script that should start without importing its package.
        *arguments: its arguments.
        memory: maximum bytes of its private writable memory. None for a server, which has no limits.
    """
    if memory is None:
        return [sys.executable, "-P", *(() if program.endswith(".py") else ("-m",)), program, *arguments]
    return [sys.executable, "-P", __file__, str(memory), program, *arguments]


def environment(*inherited: str, **variables: str) -> dict[str, str]:
    """Return a child's environment: the common variables, those named or prefixed in `inherited`, and `variables`."""
    names = (*_INHERITED, *inherited)
    prefixes = tuple(name for name in names if name.endswith("_"))
    kept = {name: value for name, value in os.environ.items() if name in names or name.startswith(prefixes)}
    return kept | {"PYTHONPATH": import_path(), "ORT_DISABLE_TELEMETRY": "1"} | variables


def import_path() -> str:
    """Return the value of `PYTHONPATH` for a child."""
    script = getattr(sys.modules.get("__main__"), "__file__", None) or "-"

    def is_users(folder: str) -> bool:
        with contextlib.suppress(OSError):
            return Path(folder).samefile(os.curdir) or Path(folder).samefile(Path(script).resolve().parent)
        return False

    folders = [entry for entry in sys.path if Path(entry).is_absolute() and not is_users(entry)]
    installed = str(Path(__file__).parents[1])  # is the user's folder after `pip install --target .`
    return os.pathsep.join([*folders, installed] if is_users(installed) else folders)


def ending(code: int) -> str:
    """Describe how a child ended, from its `returncode`: `exit code 3` or `killed by SIGKILL`."""
    with contextlib.suppress(ValueError):
        return f"killed by {signal.Signals(-code).name}"
    return f"exit code {code}"


def was_interrupted(code: int) -> bool:
    """Return whether a child was asked to stop, which says nothing about its input."""
    return -code in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def data_bytes() -> int:
    """Return how much of this process's memory counts against its limit. 0 if the system does not say."""
    with contextlib.suppress(OSError, AttributeError):
        return int(Path("/proc/self/statm").read_text("ascii").split()[5]) * os.sysconf("SC_PAGE_SIZE")
    return 0


def limit_memory(size: int, *, is_final: bool = False) -> None:
    """Limit this process's private writable memory to `size` bytes. A limit that `is_final` can never be raised."""
    if sys.platform == "linux":  # macOS counts all that is mapped, and Windows has no such limit
        import resource

        hard = resource.getrlimit(resource.RLIMIT_DATA)[1]
        size = min(size, sys.maxsize if hard < 0 else hard)
        resource.setrlimit(resource.RLIMIT_DATA, (size, size if is_final else hard))


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Pause garbage collection during large imports, whose objects live as long as the process."""
    was_enabled, module_count = gc.isenabled(), len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        # This pair moves all objects to the oldest generation, so that the next collection does not scan them.
        # Counting frozen objects visits each of them, so it is skipped if nothing was imported.
        if len(sys.modules) > module_count and not gc.get_freeze_count():
            gc.freeze()
            gc.unfreeze()
        if was_enabled:
            gc.enable()


def skip_final_collection() -> None:
    """Let the process exit without collecting its modules. Exit handlers still run."""
    atexit.register(gc.freeze)


def _main() -> None:
    _, memory, *sys.argv = sys.argv
    limit_memory(int(memory))
    if sys.platform == "linux":
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with contextlib.suppress(OSError):
            Path("/proc/self/oom_score_adj").write_text("1000")
    skip_final_collection()
    if sys.argv[0].endswith(".py"):
        runpy.run_path(sys.argv[0], run_name="__main__")
    else:
        with importing():
            importlib.import_module(sys.argv[0])
        del sys.modules[sys.argv[0]]  # only what it imports was wanted: it runs as `__main__`
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main()
