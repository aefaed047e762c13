"""The CUDA path, on the stand-in of `tests/support/stand_in`."""

from __future__ import annotations

import platform

import pytest
from tests.support import stand_in


@pytest.fixture
def gpu():
    """Two unused CUDA devices. Request it before any fixture that starts threads."""
    if platform.machine() != "x86_64":
        pytest.skip("NVRTC is a test dependency on x86-64 only")
    with stand_in.installed() as gpu:
        yield gpu
