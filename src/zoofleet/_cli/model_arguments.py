"""Turns a model argument that is a file, a folder or a URI into the name of custom weights."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import typer

from zoofleet._cli.connection import connect_early
from zoofleet._terminal.console import escape, stderr
from zoofleet._terminal.transfers import Stages, download_bars
from zoofleet._wire.locations import is_uri
from zoofleet.errors import ZoofleetError

_FILE: Final = re.compile(r"[^@]*\.(onnx|pt|pth|ckpt|bin|safetensors)|[^@]*[/\\].*", re.IGNORECASE)
_REPOSITORY: Final = re.compile(r"\w[\w.-]*/[\w.-]+")


def is_source(text: str) -> bool:
    """Return whether an argument names a model's files. A model's name wins over a file of that name.

    Raises:
        BadParameter: it looks like a file, but there is none.
    """
    from zoofleet._catalog import ModelName

    with suppress(ZoofleetError):
        ModelName.parse(text)
        return False
    if is_uri(text) or os.path.exists(os.path.expanduser(text)):  # noqa: PTH110, PTH111 - they take any text
        return True
    if _FILE.fullmatch(text):
        hint = f"; for a model on Hugging Face, write hf://{text}" if _REPOSITORY.fullmatch(text) else ""
        raise typer.BadParameter(f"there is no model file or folder {text!r}{hint}")
    return False


def model_name(context: typer.Context, text: str) -> str:
    """Return the model that an argument names. Files are added to the command's cluster on their first use."""
    if not is_source(text):
        return text
    with connect_early(context) as client, download_bars() as bars:
        weights = client.add_model(text, tenant=context.params.get("tenant", ""), on_progress=Stages(bars).show)
    stderr().print(f"[dim]Model: {escape(weights.model)}[/]", soft_wrap=True)
    stderr().print(f"[dim]File: {escape(weights.file)}[/]", soft_wrap=True)
    for note in weights.notes:
        stderr().print(f"  {escape(note)}", soft_wrap=True)
    return weights.model


def model_names(context: typer.Context, texts: Sequence[str], options: dict[str, Any]) -> list[str]:
    """Return `model_name` of each argument, and replace the crop model among a command's `**options` likewise."""
    crop = options.get("crop_task")
    for text in filter(None, (*texts, crop)):  # before a cluster starts
        is_source(text)
    if crop:
        options["crop_task"] = model_name(context, crop)
    return [model_name(context, text) for text in texts]
