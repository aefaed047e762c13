"""Runs a program that does not outlive its parent.

The kernel sends a signal to the program when the parent has ended in any way, SIGKILL included (PR_SET_PDEATHSIG in
prctl(2)). This request survives the exec. It is made in `child_main.py`, and not between the parent's fork and exec,
since Python code is not safe there in a process with threads. The thread that starts the program must outlive it: the
kernel sends the signal when that thread ends.
"""

from __future__ import annotations

import os
import sys

from zoofleet._local import child_main


def command(signal: int, program: list[str]) -> list[str]:
    """Return the command line that runs `program` so that it gets `signal` when this process has ended."""
    return [sys.executable, "-P", "-S", child_main.__file__, str(os.getpid()), str(int(signal)), *program]
