"""The `zoofleet` command, run as a process."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.support.forked import PYTHON


def zoofleet(*arguments: str | Path, address: str = "127.0.0.1:1") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [PYTHON, "-m", "zoofleet", *arguments],
        env=os.environ | {"ZOOFLEET_ADDRESS": address, "COLUMNS": "400"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
