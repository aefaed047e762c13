"""Keeps the garbage collector from scanning imported modules, which live as long as the process."""

from __future__ import annotations

import atexit
import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing() -> Iterator[None]:
    """Pause collections during a block of large imports."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        # This pair moves all objects to the oldest generation, so that the next collection does not scan them.
        if not gc.get_freeze_count():
            gc.freeze()
            gc.unfreeze()
        if was_enabled:
            gc.enable()


def skip_final_collection() -> None:
    """Let the process exit without collecting its modules. Exit handlers still run."""
    atexit.register(gc.freeze)
