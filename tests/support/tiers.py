"""A pytest plugin that splits the suite: `make test` runs the tests without the `slow` marker."""

from __future__ import annotations

import os

import pytest

VARIABLE = "ZOOFLEET_ZOO_PART"
PARTS = {"sample": "not slow", "rest": "slow", "all": ""}
"""The `-m` expression that each value of the variable stands for."""


def pytest_configure(config: pytest.Config) -> None:
    if part := os.environ.get(VARIABLE):
        if part not in PARTS:
            raise pytest.UsageError(f"{VARIABLE} must be sample, rest or all, got {part!r}")
        config.option.markexpr = PARTS[part]
