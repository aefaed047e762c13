"""A scheduler that can be had to stop in the middle of a step, and whose disk can be full.

freezing_scheduler.py SWITCHES NUMBER CONFIG

SWITCHES is a folder. While it has a file `full`, no file can be written. A file named after one of STEPS and the
scheduler's NUMBER is taken away by the scheduler once it is at that step, where it stops itself as SIGSTOP does.
"""

from __future__ import annotations

import asyncio
import errno
import json
import logging
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zoofleet._storage import local_files
from zoofleet.scheduler import SchedulerConfig, serve
from zoofleet.scheduler.manifests.window import Window
from zoofleet.scheduler.outputs.folder import Folder
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.output_state import Progress

STEPS: Final = ("part-begun", "part-written", "part-counted", "page-read", "page-stored", "segment-written")
"""Steps of writing an output, expanding a manifest and archiving results."""


class Switches:
    """What the harness asks of this process, as files in a folder.

    Args:
        folder: the folder.
        number: the scheduler's own.
    """

    def __init__(self, folder: Path, number: int) -> None:
        self._folder = folder
        self._number = number

    def install(self) -> None:
        """Have the steps look at the switches."""
        write_file, write, finish = local_files._write, Folder.write, Progress.finish_part
        extend, put_segment = Window.extend, Blobs.put_segment

        def write_unless_full(*arguments: Any, **options: Any) -> None:
            if (self._folder / "full").exists():
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            write_file(*arguments, **options)

        def write_part(folder: Folder, name: str, data: bytes) -> None:
            is_part = name.startswith("part-")
            self._reach("part-begun", is_part)
            write(folder, name, data)
            self._reach("part-written", is_part)

        async def count_part(*arguments: Any, **options: Any) -> bool:
            counted = await finish(*arguments, **options)
            self._reach("part-counted")
            return counted

        async def extend_window(pages: Window, job: Any, first: int, items: Any, **options: Any) -> Any:
            self._reach("page-read", bool(items))
            extension = await extend(pages, job, first, items, **options)
            self._reach("page-stored", bool(items))
            return extension

        async def write_segment(*arguments: Any) -> tuple[str, int]:
            segment = await put_segment(*arguments)
            self._reach("segment-written")
            return segment

        local_files._write = write_unless_full
        Folder.write = write_part  # type: ignore[method-assign, assignment]
        Progress.finish_part = count_part  # type: ignore[method-assign, assignment]
        Window.extend = extend_window  # type: ignore[method-assign, assignment]
        Blobs.put_segment = write_segment  # type: ignore[method-assign, assignment]

    def _reach(self, step: str, counts: bool = True) -> None:
        if counts:
            with suppress(FileNotFoundError):
                (self._folder / f"{step}-{self._number}").unlink()
                os.kill(os.getpid(), signal.SIGSTOP)


def main() -> None:
    folder, number, settings = sys.argv[1:]
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
    Switches(Path(folder), int(number)).install()
    config: Any = {
        name: tuple(value) if isinstance(value, list) else value for name, value in json.loads(settings).items()
    }
    asyncio.run(serve(SchedulerConfig(**config)))


if __name__ == "__main__":
    main()
