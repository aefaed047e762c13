"""The stored file of an ONNX model: safetensors with one uint8 tensor, which is the ONNX file."""

from __future__ import annotations

from pathlib import Path
from typing import BinaryIO, Final

import numpy as np
from safetensors.numpy import save_file

__all__ = ["CHECKED", "copy_graph", "graph_offset", "read_graph", "write_graph"]

CHECKED: Final = "checked.safetensors"
"""The file in a staging folder that has the checked graph, without a config yet."""

_TENSOR: Final = "graph"
_LENGTH_BYTES: Final = 8


def graph_offset(file: BinaryIO) -> int:
    """Return the position at which the ONNX file begins. It extends to the end."""
    file.seek(0)
    return _LENGTH_BYTES + int.from_bytes(file.read(_LENGTH_BYTES), "little")


def read_graph(path: Path) -> bytes:
    """Return the ONNX file in a stored file."""
    with path.open("rb") as file:
        file.seek(graph_offset(file))
        return file.read()


def write_graph(path: Path, graph: bytes, metadata: dict[str, str] | None = None) -> None:
    """Store an ONNX file."""
    save_file({_TENSOR: np.frombuffer(graph, np.uint8)}, path, metadata)


def copy_graph(source: Path, path: Path, metadata: dict[str, str]) -> None:
    """Store the ONNX file of another stored file with new metadata."""
    with source.open("rb") as file:
        save_file({_TENSOR: np.memmap(file, np.uint8, "r", graph_offset(file))}, path, metadata)
