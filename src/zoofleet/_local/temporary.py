"""A cluster that lasts for one command or `with` block: `zoofleet up` in a directory of its own."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from zoofleet import _launcher
from zoofleet._client.client import Client
from zoofleet._local import child
from zoofleet._portable import require_linux
from zoofleet._wire.credentials import Credentials
from zoofleet.errors import FailedPreconditionError, UnavailableError

__all__ = ["check_installed", "local_cluster", "temporary_cluster"]

_LOG: Final = "temporary.log"
_SHOWN_LINES: Final = 8

_OF_UP_ALONE: Final = frozenset(
    f"ZOOFLEET_{name}"
    for name in ("REDIS_URL", "BLOB_URI", "CALLERS", "POOL", "METRICS_ADDRESS", "HEALTH_ADDRESS", "HTTP_ADDRESS")
)
"""Variables that would make this cluster share a queue, a port or its callers with another."""

_NO_DRAINING: Final = {"ZOOFLEET_GRACE": "0.1", "ZOOFLEET_SHUTDOWN_GRACE": "0.1"}


@contextmanager
def local_cluster() -> Iterator[Client]:
    """Run a cluster on this machine until the block ends or this process dies, and yield a client of it.

    It has a worker for each GPU, or one for the CPU, and reads the environment variables of `zoofleet up`. It shares
    the added models and caches of `zoofleet up`, but none of its jobs or cameras. Its own jobs end with it. For an
    `AsyncClient`, use the client's `address`.

    Raises:
        FailedPreconditionError: this is not Linux, or the `up` extra is not installed.
        UnavailableError: a server did not start.
    """
    with temporary_cluster() as address, Client(address, credentials=Credentials()) as client:
        yield client


def check_installed() -> None:
    """Raise FailedPreconditionError if this installation cannot run a cluster."""
    require_linux("a local cluster")
    if not all(map(find_spec, ("torch", "redis", "av", "grpc_health"))):
        raise FailedPreconditionError("a local cluster needs more packages; run pip install '.[up]', or set --address")


@contextmanager
def temporary_cluster() -> Iterator[str]:
    """Run the cluster of `local_cluster`, and yield its address. Its log is kept in the data directory."""
    check_installed()
    from zoofleet._local.data_dir import default_data_dir

    shared = default_data_dir()
    environment = {name: value for name, value in os.environ.items() if name not in _OF_UP_ALONE} | _NO_DRAINING
    environment["ZOOFLEET_SHARED_DATA_DIR"] = str(shared)
    environment["ZOOFLEET_SHARED_BLOB_URI"] = os.environ.get("ZOOFLEET_BLOB_URI") or str(shared / "blobs")
    environment.setdefault("ZOOFLEET_TABLE_COMMIT_INTERVAL", "10")
    environment["PYTHONPATH"] = _launcher.import_path()
    with _own_directory(shared / "temporary") as (folder, lock), (folder / _LOG).open("wb") as log:
        ready = folder / "ready"
        options = ("--port", "0", "--status-port", "0", "--data-dir", str(folder), "--ready-file", str(ready))
        up = subprocess.Popen(
            child.command(signal.SIGTERM, _launcher.command("zoofleet", "up", *options, memory=None)),
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[lock],
            start_new_session=True,  # Ctrl-C is for the command, which then stops the cluster
        )
        try:
            while not ready.exists():
                if up.poll() is not None:
                    lines = (folder / _LOG).read_text("utf-8", "replace").splitlines()[-_SHOWN_LINES:]
                    raise UnavailableError("\n".join([f"the local cluster did not start; see {shared / _LOG}", *lines]))
                time.sleep(0.02)
            yield ready.read_text("ascii").strip()
        finally:
            up.terminate()
            up.wait()
            with suppress(OSError):
                (folder / _LOG).replace(shared / _LOG)


@contextmanager
def _own_directory(parent: Path) -> Iterator[tuple[Path, int]]:
    """Yield a new directory, and the descriptor that marks it as in use. Remove those that killed commands left."""
    from zoofleet._local.data_dir import try_lock, turn

    with ExitStack() as stack:
        with turn(parent):
            for folder in filter(Path.is_dir, parent.iterdir()):
                with suppress(OSError), ExitStack() as other:
                    other.callback(os.close, lock := os.open(folder, os.O_RDONLY))
                    if try_lock(lock):
                        shutil.rmtree(folder)
            folder = Path(tempfile.mkdtemp(dir=parent))
            stack.callback(os.close, lock := os.open(folder, os.O_RDONLY))
            stack.callback(shutil.rmtree, folder, ignore_errors=True)
            try_lock(lock)
        yield folder, lock
