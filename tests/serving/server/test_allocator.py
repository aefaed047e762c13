"""What the allocator keeps and gives back, in a process of its own, since its settings last."""

from __future__ import annotations

import asyncio
import platform
import subprocess
import sys
import threading

import pytest

from zoofleet._serving.server import allocator as free_memory

PROGRAM = """
import sys, threading, psutil
from zoofleet._serving.server.allocator import return_free_memory, reuse_large_blocks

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


@pytest.mark.parametrize(("idle", "longest", "returns"), [(1.0, 600.0, True), (0.0, 600.0, False), (0.0, 0.05, True)])
async def test_memory_goes_back_once_it_is_idle_or_has_been_kept_for_long(
    monkeypatch: pytest.MonkeyPatch, idle: float, longest: float, returns: bool
) -> None:
    returned = threading.Event()
    monkeypatch.setattr(free_memory, "_INTERVAL", 0.01)
    monkeypatch.setattr(free_memory, "_LONGEST", longest)
    monkeypatch.setattr(free_memory, "return_free_memory", returned.set)
    async with asyncio.TaskGroup() as tasks:
        returning = tasks.create_task(free_memory.keep_returning(lambda: idle))
        assert await asyncio.to_thread(returned.wait, 60 if returns else 0.2) == returns
        returning.cancel()
