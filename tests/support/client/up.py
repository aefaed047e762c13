"""`zoofleet up`, run as a process."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
from tests.support.waiting import block_until

WAIT = 120.0


def command(*options: str, data_dir: Path, port: str = "0") -> list[str]:
    return [sys.executable, "-m", "zoofleet", "up", "--port", port, "--data-dir", str(data_dir), *options]


class Up:
    """A running `zoofleet up`, with further options, and variables beside those of this process."""

    def __init__(self, folder: Path, *options: str, **variables: str) -> None:
        self._options = options
        self._variables = variables
        self.data_dir = folder / "data"
        self.log = folder / "up.log"
        self._ready_file = folder / "ready"
        self.process = self.start()
        self.wait_ready()

    def start(self) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            return subprocess.Popen(
                command(
                    *("--device", "cpu", "--ready-file", str(self._ready_file)),
                    *self._options,
                    data_dir=self.data_dir,
                ),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | {"OMP_NUM_THREADS": "1"} | self._variables,
            )

    def wait_ready(self) -> None:
        def ready() -> bool:
            assert self.process.poll() is None, self.log.read_text()
            return self._ready_file.exists()

        block_until(ready, self.log.read_text())

    @property
    def address(self) -> str:
        return self._ready_file.read_text().strip()

    def children(self) -> list[psutil.Process]:
        """Redis, the scheduler and the worker."""
        return psutil.Process(self.process.pid).children(recursive=True)

    def child(self, role: str) -> psutil.Process:
        (child,) = [child for child in self.children() if role in child.cmdline()[:5]]
        return child

    def stop(self, number: signal.Signals) -> int:
        self.process.send_signal(number)
        return self.process.wait(WAIT)
