"""Code that AOTInductor has compiled, called by its C interface (torch/csrc/inductor/aoti_runtime/interface.h).

torch's own loader holds the interpreter's lock while the code runs, so that meanwhile nothing is decoded or sent.
"""

from __future__ import annotations

import _ctypes
import ctypes
import weakref
from collections.abc import Callable, Sequence
from ctypes import byref, c_char_p, c_size_t, c_void_p
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from zoofleet.worker.plans.engines.base import Engine, Run, Source
from zoofleet.worker.plans.regions import arranged
from zoofleet.worker.runtime.device.transfer import CPU_LANES

__all__ = ["CompiledCode", "CompiledEngine"]

_aoti: Final[Any] = torch._C._aoti

_pointer_of: Final = ctypes.PYFUNCTYPE(c_void_p, ctypes.py_object, c_char_p)(("PyCapsule_GetPointer", ctypes.pythonapi))
_capsule_of: Final = ctypes.PYFUNCTYPE(ctypes.py_object, c_void_p, c_char_p, c_void_p)(
    ("PyCapsule_New", ctypes.pythonapi)
)


_MANY_PACKAGES: Final = 3
"""From so many packages on, to precompile torch's headers takes less time than to read them for each."""


class CompiledEngine(Engine):
    """Compiles a region for the CPU with AOTInductor, which needs a C++ compiler."""

    has_package = True

    def build(self, source: Source, package: Path) -> None:
        """Export and compile the region."""
        from zoofleet.worker.plans.engines.compiling import compile_package

        program = source.region.export(source.module, source.dtype)
        compile_package(program, package, threads=source.threads, is_one_of_many=source.region_count >= _MANY_PACKAGES)

    def load(self, module: Callable[[], nn.Module], package: Path, threads: int) -> Run:
        """Load the package without `aoti_load_package`, whose import of Dynamo holds the GIL for seconds."""
        run: Callable[[list[Tensor]], list[Tensor]]
        if CompiledCode.can_load(package):
            code = CompiledCode(package)
            run, outputs = code.run, code.outputs
        else:
            loader = _aoti.AOTIModelPackageLoader(str(package), "model", False, 1, -1)
            run, (_, outputs) = loader.boxed_run, loader.get_call_spec()
        tree = pytree.treespec_loads(outputs)
        return lambda *arguments: pytree.tree_unflatten(run(pytree.tree_leaves(arranged(arguments))), tree)


class CompiledCode:
    """Compiled code for the CPU that calls nothing but torch's own operators.

    Args:
        folder: the package that has it, laid out as a folder.

    Raises:
        OSError: the code cannot be loaded.
        RuntimeError: it does not start.
    """

    def __init__(self, folder: Path) -> None:
        (path,) = folder.glob("data/aotinductor/*/*.wrapper.so")
        self._library = ctypes.CDLL(str(path))
        self._container = c_void_p()
        # As many calls run at once as the batcher makes: a batch in each lane, and an item that overtakes them.
        self._call("CreateWithDevice", byref(self._container), c_size_t(CPU_LANES + 1), c_char_p(b"cpu"), None)
        # Its weights are in the file: they leave the memory with it.
        weakref.finalize(self, _unload, self._library, self._container)
        count, inputs, outputs = c_size_t(), c_char_p(), c_char_p()
        self._call("GetNumOutputs", self._container, byref(count))
        self._call("GetCallSpec", self._container, byref(inputs), byref(outputs))
        self._count = count.value
        self.outputs = (outputs.value or b"").decode()
        """The structure of what it returns, as `torch.utils._pytree.treespec_dumps` writes it."""

    @staticmethod
    def can_load(folder: Path) -> bool:
        """Return whether a package has code of this kind: operators of others would need torch's loader."""
        return not any(folder.glob("data/aotinductor/*/*.wrapper.json"))

    def run(self, inputs: Sequence[Tensor]) -> list[Tensor]:
        """Return the outputs for the inputs, both without their structure. May be called in several threads.

        Raises:
            RuntimeError: the code fails, as for a shape that it was not compiled for.
        """
        capsules = _aoti.unsafe_alloc_void_ptrs_from_tensors(list(inputs))  # whose tensors the code takes over
        given = (c_void_p * len(capsules))(*(_pointer_of(capsule, None) for capsule in capsules))
        made = (c_void_p * self._count)()
        self._call("Run", self._container, given, c_size_t(len(given)), made, c_size_t(len(made)), None, None)
        outputs: list[Tensor] = _aoti.alloc_tensors_by_stealing_from_void_ptrs(
            [_capsule_of(pointer, None, None) for pointer in made]
        )
        return outputs

    def _call(self, name: str, *arguments: Any) -> None:
        if self._library[f"AOTInductorModelContainer{name}"](*arguments):
            reason = c_char_p()
            if hasattr(self._library, "AOTInductorGetLastError"):
                self._library.AOTInductorGetLastError(byref(reason))
            raise RuntimeError(f"compiled code failed: {(reason.value or b'no reason given').decode(errors='replace')}")


def _unload(library: ctypes.CDLL, container: c_void_p) -> None:
    library.AOTInductorModelContainerDelete(container)
    _ctypes.dlclose(library._handle)
