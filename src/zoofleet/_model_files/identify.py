"""Tells from a model's files how to add it, and derives its name from their content."""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
import shlex
import zipfile
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from zoofleet._catalog import download
from zoofleet._model_files.checkpoints import Source, fetch_checkpoint, library_of, locate, open_source
from zoofleet._model_files.onnx_models import has_onnx, identify_onnx
from zoofleet._wire.sources import uri_name
from zoofleet.errors import InvalidArgumentError

_CONFIGS: Final = ("config.json", "preprocessor_config.json", "processor_config.json")
_GENERIC_STEMS: Final = ("", "model", "pytorch_model")


@dataclass(frozen=True, slots=True)
class ModelFiles:
    """What a model's files say.

    Attributes:
        name: a name for custom weights, which changes with the content of any file that affects results.
        builder: the builder that fits them. Empty if the model must be exported first.
        can_export: whether `export_model` takes them.
    """

    name: str
    builder: str
    can_export: bool


def identify(location: str, folder: Path, report: download.Report) -> ModelFiles:
    """Read a model's files, after downloading them if necessary. Takes the arguments of `fetch_checkpoint`. Blocks.

    Raises:
        InvalidArgumentError: they do not say what the model is. The message has the commands to run instead.
    """
    with open_source(location, folder, report) as source:
        if has_onnx(source):
            path, builder, found = identify_onnx(source, folder)
            if not builder:
                builders = "onnx_classifier, onnx_detector, onnx_segmenter or onnx_tensors"
                raise _undecided(location, f"what its outputs mean; BUILDER is {builders}")
            files = [path, *filter(None, [found.proof])]
            return ModelFiles(_name(source, files, repr(replace(found, notes=(), proof=None))), builder, False)
        if library_of(source) == "transformers":
            files = [locate(source, folder), *filter(None, map(source.fetch, _CONFIGS))]
            return ModelFiles(_name(source, files, ""), "", True)
        checkpoint = fetch_checkpoint(location, folder, report)
        if not checkpoint.architecture:
            raise _undecided(location, "its architecture; BUILDER is one of 'zoofleet models list'", checkpoint.path)
        builder = "" if checkpoint.unsupported else checkpoint.builder
        if source.name and not builder:
            raise InvalidArgumentError(f"{source.name} must be exported; name its folder or repository", "source")
        files = [checkpoint.path, *filter(None, [source.fetch(_CONFIGS[0])])]
        return ModelFiles(_name(source, files, repr(checkpoint.labels.names)), builder, not source.name)


def add_command(location: str, model: str = "BUILDER@NAME") -> str:
    """Return the command that adds a model, without the credentials that a URL may have."""
    return f"zoofleet models add {model} {shlex.quote(uri_name(location) if '://' in location else location)}"


def _undecided(location: str, unknown: str, checkpoint: Path | None = None) -> InvalidArgumentError:
    if checkpoint is not None and _is_of_ultralytics(checkpoint):
        return InvalidArgumentError(
            f"this is a checkpoint of Ultralytics; run: yolo export model={shlex.quote(str(checkpoint))} format=onnx, "
            "and use the .onnx file",
            "source",
        )
    return InvalidArgumentError(
        f"the model's files do not tell {unknown}. Add it with: {add_command(location)}", "source"
    )


def _is_of_ultralytics(path: Path) -> bool:
    with suppress(zipfile.BadZipFile, OSError), zipfile.ZipFile(path) as archive:
        for name in (each for each in archive.namelist() if each.endswith("/data.pkl")):
            with archive.open(name) as pickled:
                return b"ultralytics.nn" in pickled.read(1 << 20)
    return False


def _name(source: Source, files: list[Path], description: str) -> str:
    digest = hashlib.sha256(description.encode())
    for path in files:
        with path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    stem = posixpath.splitext(posixpath.basename(source.name))[0]
    stem = Path(os.path.abspath(source.origin)).name if stem in _GENERIC_STEMS else stem  # noqa: PTH100 - resolves `..`
    slug = re.sub(r"[^a-z0-9._]+", "-", stem.lower())[:42].strip("-._") or "model"
    if not stem.isascii() or len(stem) > 42:  # other files must not look like versions of this one
        slug += f"-{hashlib.sha256(os.fsencode(stem)).hexdigest()[:6]}"
    return f"{slug}--{digest.hexdigest()[:12]}"
