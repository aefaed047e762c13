"""Silence for the messages of Pillow, and of the libtiff in it, on odd files."""

from __future__ import annotations

import ctypes
import logging
import re
import warnings
from contextlib import suppress
from pathlib import Path

__all__ = ["quiet_pillow"]


def quiet_pillow() -> None:
    """Silence Pillow's warnings and log lines in this process, in all threads.

    Pillow writes one for each file with broken EXIF data and the like, where all that counts is whether the file can be
    read. PyAV is silent by default.
    """
    # Pillow's warnings name its own modules, never those of its callers.
    warnings.filterwarnings("ignore", module=r"PIL\.")
    logging.getLogger("PIL").setLevel(logging.CRITICAL)
    # libtiff writes to stderr, several lines for some files. Pillow silences its warnings, but not its errors.
    with suppress(OSError, AttributeError):  # another system, or a Pillow that has it built in
        if loaded := re.search(r"/\S*libtiff\S*", Path("/proc/self/maps").read_text(errors="replace")):
            ctypes.CDLL(loaded[0]).TIFFSetErrorHandler(None)
