"""Turns a model argument that is a file, a folder or a URI into the name of custom weights."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from zoofleet._runs.cluster import Cluster
from zoofleet._terminal.console import escape, stderr
from zoofleet._terminal.transfers import Stages, download_bars
from zoofleet._wire.locations import is_uri
from zoofleet.errors import UsageError, ZoofleetError

_FILE: Final = re.compile(r"[^@]*\.(onnx|pt|pth|ckpt|bin|safetensors)|[^@]*[/\\].*", re.IGNORECASE)
_REPOSITORY: Final = re.compile(r"\w[\w.-]*/[\w.-]+")


def is_source(text: str) -> bool:
    """Return whether an argument names a model's files. A model's name wins over a file of that name.

    Raises:
        UsageError: it looks like a file, but there is none.
    """
    from zoofleet._catalog import ModelName

    with suppress(ZoofleetError):
        ModelName.parse(text)
        return False
    if is_uri(text) or os.path.exists(os.path.expanduser(text)):  # noqa: PTH110, PTH111 - they take any text
        return True
    if _FILE.fullmatch(text):
        hint = f"; for a model on Hugging Face, write hf://{text}" if _REPOSITORY.fullmatch(text) else ""
        raise UsageError(f"there is no model file or folder {text!r}{hint}")
    return False


def add_models(cluster: Cluster, texts: Sequence[str]) -> dict[str, str]:
    """Return the model that each argument names. Files are added to the cluster on their first use."""
    sources = list(filter(is_source, texts))  # checks all of them before a cluster starts
    return {text: _add(cluster, text) if text in sources else text for text in dict.fromkeys(texts)}


def _add(cluster: Cluster, source: str) -> str:
    with cluster.connect_early() as client, download_bars() as bars:
        weights = client.add_model(source, tenant=cluster.tenant, on_progress=Stages(bars).show)
    stderr().print(f"[dim]Model: {escape(weights.model)}[/]", soft_wrap=True)
    stderr().print(f"[dim]File: {escape(weights.file)}[/]", soft_wrap=True)
    for note in weights.notes:
        stderr().print(f"  {escape(note)}", soft_wrap=True)
    return weights.model
