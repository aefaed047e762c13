"""Reads the tensors of a user's checkpoint without running any of its code."""

from __future__ import annotations

import argparse
import warnings
import zipfile
from collections import OrderedDict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from zoofleet.errors import InvalidWeightsError

__all__ = ["read_checkpoint"]

_NESTS: Final = ("state_dict", "model", "model_state_dict", "model_state", "net", "module")
"""Keys under which training scripts save the state dict, in order of preference."""

_REMEDY: Final = "save the weights alone with torch.save(model.state_dict(), path)"


class _Ignored:
    """Replaces every class and function that a pickle names, so that training metadata loads as inert objects."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def __setstate__(self, _: Any) -> None:
        pass


class _IgnoredDict:
    """The same for subclasses of dict: torch's restricted unpickler sets items on built-in dicts only."""

    def __new__(cls, *_: Any) -> Any:
        return OrderedDict()


def read_checkpoint(path: Path) -> tuple[dict[str, Tensor], list[str]]:
    """Read a safetensors file or a file of `torch.save`, whatever its suffix.

    Returns:
        The state dict, and notes for the user on where it was found.

    Raises:
        InvalidWeightsError: the file is truncated, is no checkpoint, or holds a pickled model instead of a state dict.
    """
    content = _load(path)
    trail: list[str] = []
    while isinstance(content, Mapping) and (key := _nest(content)) is not None:
        trail.append(key)
        content = content[key]
    if isinstance(content, _Ignored):
        raise InvalidWeightsError(
            f"the checkpoint is a pickled model or other object, and loading it would run its code; {_REMEDY}"
        )
    state = _tensors(content)
    if not state:
        found = f"the keys {list(content)[:8]!r:.200}" if isinstance(content, Mapping) else type(content).__name__
        raise InvalidWeightsError(f"the checkpoint has no state dict, only {found}; {_REMEDY}")
    return state, [f"read the state dict under {'.'.join(trail)!r:.80}"] if trail else []


def _tensors(content: Any) -> dict[str, Tensor]:
    items = content.items() if isinstance(content, Mapping) else ()
    return {key: value for key, value in items if isinstance(key, str) and isinstance(value, Tensor)}


def _nest(content: Mapping[Any, Any]) -> str | None:
    """Return the key under which the model is saved, or None if `content` is the state dict itself."""
    for key in _NESTS:
        value = content.get(key)
        if isinstance(value, Mapping) and (_tensors(value) or any(inner in value for inner in _NESTS)):
            return key
    sizes = {key: len(_tensors(value)) for key, value in content.items() if isinstance(key, str)}
    largest = max(sizes, key=sizes.__getitem__, default=None)
    if largest is not None and sizes[largest] > len(_tensors(content)):
        return largest
    return "model" if isinstance(content.get("model"), _Ignored) else None


def _load(path: Path) -> Any:
    with path.open("rb") as file:
        head = file.read(9)
    is_zip = head.startswith(b"PK")
    try:
        if head[8:] == b"{":
            from safetensors.torch import load_file

            return load_file(path)
        if is_zip:
            with zipfile.ZipFile(path) as archive:
                if any(name.endswith("/constants.pkl") for name in archive.namelist()):
                    raise InvalidWeightsError(f"the checkpoint is a TorchScript program; {_REMEDY}")
        if is_zip or head.startswith(b"\x80"):
            return _unpickle(path, is_zip=is_zip)
    except (InvalidWeightsError, MemoryError):
        raise
    except Exception as error:  # noqa: BLE001 - untrusted bytes can fail in any way
        if "Unsupported" in str(error) or "unsupported GLOBAL" in str(error):
            raise InvalidWeightsError(
                f"the checkpoint holds pickled code or objects that cannot be loaded safely; {_REMEDY}"
            ) from None
        raise InvalidWeightsError(
            f"the checkpoint is truncated or damaged ({path.stat().st_size} bytes, {type(error).__name__}); copy or "
            f"download it again, or {_REMEDY}"
        ) from None
    raise InvalidWeightsError(
        f"the file is not a checkpoint: it begins with {head!r}; accepted: safetensors, or a file of torch.save"
    )


def _unpickle(path: Path, *, is_zip: bool) -> Any:
    # Only the zip format can be scanned for the names that it uses.
    names = torch.serialization.get_unsafe_globals_in_checkpoint(path) if is_zip else []
    allowed: list[Any] = [(_IgnoredDict if name.lower().endswith("dict") else _Ignored, name) for name in names]
    with torch.serialization.safe_globals(allowed if is_zip else [argparse.Namespace]), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        # Mapped, so that optimizer state is never read into memory.
        return torch.load(path, map_location="cpu", weights_only=True, mmap=is_zip)
