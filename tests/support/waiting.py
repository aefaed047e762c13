"""Polling for conditions. Timeouts are generous: they only end a test that has already failed."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

TIMEOUT = 120.0


async def until(condition: Callable[[], Any], timeout: float = TIMEOUT) -> Any:
    """Wait until a plain or async function returns a true value, and return that value."""
    async with asyncio.timeout(timeout):
        while True:
            value = condition()
            if value := await value if inspect.isawaitable(value) else value:
                return value
            await asyncio.sleep(0.02)


def block_until(condition: Callable[[], bool], what: str) -> None:
    """`until` for tests without an event loop; `what` is the failure message."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.05)


async def further_calls(owner: type, method: str, count: float) -> None:
    """Wait until a method has been called `count` more times, such as the sweep of a scheduler in this process."""
    with mock.patch.object(owner, method, autospec=True, side_effect=getattr(owner, method)) as spy:
        await until(lambda: spy.call_count >= count)
