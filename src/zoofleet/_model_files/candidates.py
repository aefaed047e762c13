"""Compares the model file that was chosen in a folder with the others there."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from zoofleet._catalog.onnx_recipe import PROOF_FILE
from zoofleet.errors import InvalidArgumentError

CHECKPOINT_SUFFIXES: Final = (".safetensors", ".pth", ".pt", ".ckpt", ".bin", ".pth.tar")
MODEL_SUFFIXES: Final = (*CHECKPOINT_SUFFIXES, ".onnx")
SHARD: Final = re.compile(r"-(\d{5})-of-(\d{5})(\.\w+)$")

_NOT_WEIGHTS: Final = re.compile(r"\._.*|(optimizer|scheduler|scaler|training_args|rng_state(_\d+)?)\.\w+")
_TRAINER_FOLDER: Final = re.compile(r"checkpoint-\d+|weights|checkpoints")
_SAME_SECONDS: Final = 2
"""Files that are copied together differ in age by about this much."""


def candidates(names: Iterable[str], suffixes: tuple[str, ...]) -> list[str]:
    """Return the files that may hold a model. The first shard stands for all."""
    found = set()
    for name in names:
        base = posixpath.basename(name)
        if base.lower().endswith(suffixes) and base != PROOF_FILE and not _NOT_WEIGHTS.fullmatch(base):
            found.add(SHARD.sub(r"-00001-of-\2\3", name))
    return sorted(found)


def trainer_checkpoints(names: Iterable[str]) -> list[str]:
    """Return the subfolders in which transformers' Trainer, Ultralytics or Lightning save, the last step first."""
    folders = set(filter(_TRAINER_FOLDER.fullmatch, (name.partition("/")[0] for name in names)))
    return sorted(folders, key=lambda name: -int(name.partition("-")[2] or 0))


def check_choice(folder: Path, chosen: str, suffixes: tuple[str, ...]) -> tuple[str, ...]:
    """Return a note on a folder's other files with these suffixes, if it has any.

    Raises:
        InvalidArgumentError: one of them is newer than the chosen file.
    """
    paths = (path for pattern in ("*", "onnx/*", "checkpoint-*/*") for path in folder.glob(pattern))
    found = candidates((path.relative_to(folder).as_posix() for path in paths), suffixes)
    others = [name for name in found if name != chosen]
    if newer := [name for name in others if _is_newer(folder / name, folder / chosen)]:
        newest = max(newer, key=lambda name: (folder / name).stat().st_mtime)
        advice = ", or export the newer weights again, for YOLO with 'yolo export'" if chosen.endswith(".onnx") else ""
        raise InvalidArgumentError(
            f"{folder / newest} is newer than {folder / chosen}; name one of them instead of the folder{advice}",
            "source",
        )
    return (f"chose {chosen}; the folder also has {', '.join(others[:10])}",) if others else ()


def stale_export_notes(export: Path) -> tuple[str, ...]:
    """Return a note for each checkpoint that has an ONNX file's name, and is newer."""
    newer = (path for path in map(export.with_suffix, CHECKPOINT_SUFFIXES) if _is_newer(path, export))
    return tuple(f"{path.name} is newer than {export.name}; export it again if it was retrained" for path in newer)


def _is_newer(path: Path, other: Path) -> bool:
    return path.is_file() and path.stat().st_mtime > other.stat().st_mtime + _SAME_SECONDS
