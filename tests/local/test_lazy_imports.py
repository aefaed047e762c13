"""Packages that import their servers and clients on first use."""

from __future__ import annotations

import importlib

import pytest

import zoofleet


@pytest.mark.parametrize(
    ("package", "name"), [("zoofleet.worker", "serve"), ("zoofleet.scheduler", "serve"), ("zoofleet", "Client")]
)
def test_an_attribute_error_during_the_import_is_shown(
    package: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(_: str) -> None:
        raise AttributeError("module 'fcntl' has no attribute 'F_SEAL_SHRINK'")

    module = importlib.import_module(package)
    monkeypatch.delitem(vars(zoofleet), name, raising=False)
    monkeypatch.setattr(importlib, "import_module", broken)
    with pytest.raises(ImportError, match="F_SEAL_SHRINK"):
        getattr(module, name)
