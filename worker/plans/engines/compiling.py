"""Compiles a region by AOTInductor. Only the process that builds plans imports this, since it loads Dynamo."""

from __future__ import annotations

import zipfile
from pathlib import Path
from typing import Any

import torch
import torch._inductor
from torch.export import ExportedProgram

__all__ = ["compile_package"]


def compile_package(program: ExportedProgram, path: Path, *, threads: int, is_one_of_many: bool) -> None:
    """Compile a program into a package, with its weights frozen into it, and lay that out as a folder.

    A worker that loads a package file lays it out in the temporary directory, and leaves it there when it is killed.

    Args:
        program: the exported region.
        path: the folder to make.
        threads: CPU threads that are built into its loops. Convolutions and products take as many as their caller may.
        is_one_of_many: whether this process compiles so many that precompiled headers pay.
    """
    settings: dict[str, Any] = {
        "compile_threads": 1,
        "freezing": True,
        "cpp.threads": threads,
        # The wrapper only calls kernels, and to optimise it takes longer than to compile all of those.
        "aot_inductor.compile_wrapper_opt_level": "O0",
        "aot_inductor.precompile_headers": is_one_of_many,
    }
    if torch.backends.cpu.get_cpu_capability() == "AVX2":
        settings["cpp.vec_isa_ok"] = True  # every compiler knows AVX2: no trial program need show it
    with torch.no_grad(), torch._inductor.config.patch(settings):
        file = torch._inductor.aoti_compile_and_package(program, package_path=str(path.with_suffix(".pt2")))
    with zipfile.ZipFile(file) as package:
        package.extractall(path.parent)  # into a folder of the file's name without its ending
    Path(file).unlink()
