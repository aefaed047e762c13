"""What the allocator keeps and gives back, in a process of its own, since its settings last."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import sys, threading, psutil
from zoofleet._serving.free_memory import return_free_memory, reuse_large_blocks

def resident():
    return psutil.Process().memory_info().rss >> 20

def use(size):
    before = resident()
    len(b"x" * size)
    kept = resident() - before
    return_free_memory()
    print(kept, resident() - before)

if sys.argv[1] == "True":
    reuse_large_blocks()
threading.Thread(target=use, args=(200 << 20,)).start()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the settings are glibc's")
@pytest.mark.parametrize("reuses", [True, False])
def test_a_threads_large_block_is_kept_until_free_memory_is_returned(reuses: bool) -> None:
    kept, left = map(int, subprocess.check_output([sys.executable, "-c", PROGRAM, str(reuses)]).split())
    assert (kept > 190) == reuses
    assert left < 10
