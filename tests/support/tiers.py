"""A pytest plugin that splits the suite: `make test` runs the tests without the `slow` marker.

A test gets the marker from a decorator or from a pattern in `tests/slow.txt`.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

VARIABLE = "ZOOFLEET_ZOO_PART"
PARTS = {"sample": "not slow", "rest": "slow", "all": ""}
"""The `-m` expression that each value of the variable stands for."""
SLOW_LIST = Path(__file__).parents[1] / "slow.txt"


class SlowList:
    """Patterns of test ids below `tests/`. `*` matches any text, `!` exempts, and the last match decides."""

    def __init__(self, text: str) -> None:
        self.lines = [line for line in text.splitlines() if line and not line.startswith("#")]
        self._rules = [(_compile(line.removeprefix("!")), not line.startswith("!")) for line in reversed(self.lines)]

    def __contains__(self, node_id: str) -> bool:
        name = node_id.removeprefix("tests/")
        return next((slow for pattern, slow in self._rules if pattern.match(name)), False)


def _compile(pattern: str) -> re.Pattern[str]:
    """A folder or file also matches the tests in it, and a function all its parameters."""
    return re.compile(".*".join(map(re.escape, pattern.split("*"))) + r"($|/|::|\[)")


def pytest_configure(config: pytest.Config) -> None:
    if part := os.environ.get(VARIABLE):
        if part not in PARTS:
            raise pytest.UsageError(f"{VARIABLE} must be sample, rest or all, got {part!r}")
        config.option.markexpr = PARTS[part]


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    slow = SlowList(SLOW_LIST.read_text())
    for item in items:
        if item.nodeid in slow:
            item.add_marker(pytest.mark.slow)
