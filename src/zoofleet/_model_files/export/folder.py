"""Detects which library a model belongs to, and writes its ONNX export to a folder."""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

from zoofleet._catalog.onnx_recipe import PROOF_FILE
from zoofleet._model_files.checkpoints import Source, as_folder_source, library_of, open_source
from zoofleet._model_files.packages import missing_packages, not_installed
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError, InvalidWeightsError, ZoofleetError

__all__ = ["export_model"]

_CONFIG: Final = "config.json"
_FILES: Final = frozenset((PROOF_FILE, _CONFIG, "model.onnx", "preprocessor_config.json", "README.md"))
_REPOSITORY: Final = re.compile(r"\w[\w.-]*/[\w.-]+(@[^/]+)?")


def export_model(
    source: str | os.PathLike[str], folder: str | os.PathLike[str], *, on_start: Callable[[], None] = lambda: None
) -> str:
    """Export a transformers or timm model to ONNX, with test outputs (a proof) that `add_weights` verifies.

    No code from the model's repository is run.

    Args:
        source: a folder, or `hf://OWNER/REPO[@REVISION]`, in which `hf://` may be omitted.
        folder: a new or empty folder, or one with an earlier export, which is replaced.
        on_start: called after the checks, when the slow part begins.

    Returns:
        The ONNX builder, such as `onnx_detector`: the part before `@` in the name to add the model under.

    Raises:
        NotFoundError, WeightsUnavailableError: the model does not exist, or cannot be downloaded.
        InvalidArgumentError: the source is from another library, or the folder has other files.
        InvalidWeightsError: the library cannot load, run or export the model.
        FailedPreconditionError: a package is not installed.
    """
    text, target = os.fspath(source), Path(folder)
    if _REPOSITORY.fullmatch(text) and not Path(text).exists():
        text = f"hf://{text}"
    if "://" in text and not text.startswith(("hf://", "file://")):
        raise InvalidArgumentError(f"source is {text[:200]!r}; accepted: a folder, or hf://OWNER/REPO", "source")
    found = {path.name for path in target.iterdir()} if target.is_dir() else set()
    if target.is_file() or (found and not (PROOF_FILE in found and found <= _FILES)):
        raise InvalidArgumentError(
            f"{target} has other files; accepted: an empty folder, or an earlier export", "folder"
        )
    with tempfile.TemporaryDirectory(prefix="zoofleet-") as temporary:
        staging = Path(temporary)
        with open_source(text, staging, lambda *_: None) as named:
            files = as_folder_source(named)
            config, card = _config(files), files.fetch("README.md")
            if missing := missing_packages(files):
                raise not_installed(missing)
        revision = (
            unquote(text.partition("@")[2].removesuffix(named.name).rstrip("/")) if text.startswith("hf://") else ""
        )
        on_start()
        builder = _export(files, revision or None, config, staging)
        if card:  # the model card declares the license
            shutil.copyfile(card, staging / "README.md")
        try:
            target.mkdir(parents=True, exist_ok=True)
            for name in sorted(found, key=PROOF_FILE.__eq__):
                (target / name).unlink()
            # Move the ONNX file last, so that an interrupted export cannot be added without its test outputs.
            for path in sorted(staging.iterdir(), key=lambda path: (path.suffix == ".onnx", path.name != PROOF_FILE)):
                shutil.move(path, target / path.name)
        except OSError as error:
            raise InvalidArgumentError(f"cannot write to {target}: {error.strerror}", "folder") from None
    return builder


def _config(files: Source) -> dict[str, Any]:
    if files.name or (path := files.fetch(_CONFIG)) is None:
        raise LookupError(f"it is not a folder or repository with a {_CONFIG}")
    try:
        config: dict[str, Any] = json.loads(path.read_bytes())
    except ValueError as error:
        raise InvalidArgumentError(f"{_CONFIG} is not valid JSON: {error!s:.200}", "source") from None
    if not library_of(files):
        raise InvalidArgumentError(f"the {_CONFIG} of {files.origin} is neither transformers' nor timm's", "source")
    return config


def _export(files: Source, revision: str | None, config: dict[str, Any], staging: Path) -> str:
    library = library_of(files)
    os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
    os.environ.setdefault("USE_HUB_KERNELS", "0")  # transformers would replace layers with downloaded code
    os.environ.setdefault("TRANSFORMERS_DISABLE_TORCH_CHECK", "1")  # ONNX has no operator for its assertions
    from zoofleet._model_files.export import libraries, proof

    stage, load = "load", libraries.from_timm if library == "timm" else libraries.from_transformers
    try:
        with warnings.catch_warnings(action="ignore"):
            model = load(files, revision, config, staging)
            stage = "run"
            inputs = proof.write_proof(model, staging / PROOF_FILE)
            stage = "export"
            proof.write_graph(model, inputs, staging / "model.onnx")
    except ZoofleetError:
        raise
    except Exception as error:  # these libraries share no error class
        kind = FailedPreconditionError if isinstance(error, ImportError) else InvalidWeightsError
        raise kind(f"{library} cannot {stage} {files.origin}: {_reason(error, stage)}") from error
    return model.builder


def _reason(error: BaseException, stage: str) -> str:
    """Describe an error and its root cause, which libraries hide behind errors of their own."""
    cause = error
    while cause.__cause__:
        cause = cause.__cause__
    shown = [cause] if cause is error or stage == "export" else [error, cause]  # the exporter's error is generic
    return " Caused by ".join(f"{type(each).__name__}: {' '.join(str(each).split())[:500]}" for each in shown)
