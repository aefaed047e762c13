"""The options that Zoofleet gives fsspec's file systems."""

from __future__ import annotations

import fsspec.config
import pytest

from zoofleet._storage.schemes import bucket_options


def test_azure_uses_credentials_unless_the_user_says_otherwise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AZURE_STORAGE_ANON", raising=False)
    assert bucket_options("az") == {"anon": False}
    monkeypatch.setitem(fsspec.config.conf, "abfs", {"anon": True})
    assert bucket_options("az") == {"anon": True}
    monkeypatch.setenv("AZURE_STORAGE_ANON", "true")
    assert bucket_options("az") == {}


def test_gcs_uses_the_proxy_and_keeps_the_configured_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("https_proxy", "http://proxy.test:3128")
    monkeypatch.setitem(fsspec.config.conf, "gcs", {"session_kwargs": {"read_bufsize": 1}})
    assert bucket_options("gs")["session_kwargs"].items() >= {"trust_env": True, "read_bufsize": 1}.items()
