"""The way of tensors to the device and back.

Images wait as bytes, a quarter of their size in float32, and the device looks up what the bytes stand for. On CUDA,
the decoding threads write them into pinned memory, from which the device copies them itself. Outputs come back through
slabs: pinned buffers that are reused. So copies overlap with computation, and two batches may be in flight.

Shapes: N items in a batch.
"""

from __future__ import annotations

import functools
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol, TypeAlias

import torch
from torch import Tensor

from zoofleet._serving.server.allocator import return_free_memory
from zoofleet.models.ops._bytes import look_up
from zoofleet.worker.runtime.device.memory import CAPTURE_LOCK
from zoofleet.worker.runtime.device.stacks import copy_stacks

__all__ = [
    "CPU_LANES",
    "CudaTransfer",
    "DeviceLostError",
    "Event",
    "HostTransfer",
    "SlabTransfer",
    "Transfer",
    "transfer_for",
]

_Outputs: TypeAlias = Sequence[Mapping[str, Tensor]]

CPU_LANES: Final = 2
"""Most batches that compute side by side on a CPU."""


class DeviceLostError(RuntimeError):
    """The device no longer works for a child process, whatever the state of the worker's own context."""


class Transfer(ABC):
    """Copies between the host and a device. Each thread of the device has its batches' copies made."""

    depth: int = 1
    """How many batches may be in flight, the next one behind the last."""

    is_time_shared: bool = False
    """Whether a further thread gets its share of the device at once, whatever runs there."""

    wants_few_sizes: bool = False
    """Whether it costs less to run a batch in parts than to run it at a size that the device is not used to."""

    wants_steady_shapes: bool = False
    """Whether each change of the batch's shape costs time."""

    pin_memory: bool = False
    """Whether inputs should be made in pinned memory."""

    def attach(self) -> None:  # noqa: B027 - a CPU needs nothing
        """Make the device the calling thread's current one."""

    def pinned(self, tensor: Tensor) -> Tensor:
        """Return an input in the memory that the device reads from. Call it outside of the device's thread."""
        if not self.pin_memory:
            return tensor
        return torch.empty_like(tensor, pin_memory=True).copy_(tensor)

    def held_bytes(self, nbytes: int) -> int:
        """Return the host memory that an input of `nbytes` takes. torch rounds pinned blocks up to powers of two."""
        return 1 << (nbytes - 1).bit_length() if self.pin_memory and nbytes else nbytes

    def lanes(self, threads: int) -> int:
        """Return how many batches may compute side by side, each on one of so many CPU threads."""
        return 1

    @abstractmethod
    def to_device(
        self, tensors: Sequence[Tensor], memory_format: torch.memory_format, table: Tensor | None = None
    ) -> Tensor:
        """Concatenate stacks (n, ...) of one dtype to (N, ...) on the device.

        Args:
            tensors: the inputs, on the CPU. Nobody may write to them afterwards.
            memory_format: the batch's memory format.
            table: float32 (3, 256). If given, the inputs are uint8 (n, 3, H, W), and the batch has their values in it.
        """

    @abstractmethod
    def to_host(self, outputs: _Outputs) -> Callable[[], _Outputs]:
        """Begin to copy the outputs of a batch to the host.

        Returns:
            What waits for the copy, and with it for the batch, and returns the outputs, then on the CPU. Errors of the
            device show there.
        """

    def is_lost(self) -> bool:
        """Return whether nothing can be expected of the device any more. Asked after an exception."""
        return False

    @abstractmethod
    def release(self) -> None:
        """Give memory that is kept for later back to the device."""


class HostTransfer(Transfer):
    """Where the device is the CPU, nothing is copied but into the batch."""

    is_time_shared = True
    wants_few_sizes = True  # oneDNN generates code for each convolution at each size, and keeps 1024 of them

    def lanes(self, threads: int) -> int:
        """Return 2 for two threads.

        More stay together: OpenMP has a team for each thread that calls it, and where the teams have more threads than
        there are cores, it puts them to sleep at each of a model's many barriers.
        """
        return CPU_LANES if threads // CPU_LANES == 1 else 1

    def to_device(
        self, tensors: Sequence[Tensor], memory_format: torch.memory_format, table: Tensor | None = None
    ) -> Tensor:
        """Concatenate stacks (n, ...) of one dtype to (N, ...), in one pass."""
        if table is not None:
            return look_up(tensors, table, memory_format)
        if len(tensors) == 1:
            return tensors[0].contiguous(memory_format=memory_format)
        return copy_stacks(tensors, torch.empty(_shape(tensors), dtype=tensors[0].dtype, memory_format=memory_format))

    def to_host(self, outputs: _Outputs) -> Callable[[], _Outputs]:
        """Return the outputs as they are."""
        return lambda: outputs

    def release(self) -> None:
        """Give what the allocator has kept back to the system."""
        return_free_memory()


class Event(Protocol):
    """A place in what the device has been given to do, such as `torch.cuda.Event`."""

    def synchronize(self) -> None:
        """Wait until the device has come there."""


class SlabTransfer(Transfer):
    """Copies asynchronously. Subclasses say what a buffer, a copy and an event are."""

    depth = 2

    def __init__(self) -> None:
        self._down: list[Tensor] = []  # the buffers that nobody waits for

    @abstractmethod
    def allocate(self, nbytes: int) -> Tensor:
        """Return a pinned buffer, uint8 (nbytes,)."""

    @abstractmethod
    def upload(self, tensors: Sequence[Tensor]) -> Tensor:
        """Begin to copy stacks (n, ...) of one dtype to the device, and return them there as (N, ...)."""

    @abstractmethod
    def download(self, tensor: Tensor, into: Tensor) -> None:
        """Begin to copy a tensor from the device into a slab."""

    @abstractmethod
    def record(self) -> Event:
        """Return the event that all that was given to the device so far is done."""

    def is_away(self, tensor: Tensor) -> bool:
        """Return whether a tensor is on the device."""
        return tensor.device.type != "cpu"

    def to_device(
        self, tensors: Sequence[Tensor], memory_format: torch.memory_format, table: Tensor | None = None
    ) -> Tensor:
        """Have the device copy the tensors, and look their bytes up there, which is exact."""
        batch = self.upload(tensors)
        if table is not None:
            looked_up = torch.empty_like(batch, dtype=table.dtype, memory_format=memory_format)
            for channel, levels in enumerate(self.upload([table])):
                looked_up[:, channel].copy_(levels[batch[:, channel].int()])
            return looked_up
        return batch.contiguous(memory_format=memory_format)

    def to_host(self, outputs: _Outputs) -> Callable[[], _Outputs]:
        """Pack the outputs into one run of bytes, and begin to copy that to the host."""
        tensors = [value for output in outputs for value in output.values() if self.is_away(value)]
        tensors.sort(key=lambda tensor: -tensor.element_size())  # then each begins where its type may
        if not tensors:
            return lambda: outputs
        packed = torch.cat([tensor.contiguous().flatten().view(torch.uint8) for tensor in tensors])
        buffer = self._down.pop() if self._down else None
        if buffer is None or buffer.nbytes < packed.nbytes:
            buffer = self.allocate(packed.nbytes)
        self.download(packed, buffer[: packed.nbytes])
        done = self.record()

        def wait() -> _Outputs:
            done.synchronize()
            # Outputs live until their items are finished, which is longer than a slab may be kept.
            runs = torch.split(buffer[: packed.nbytes].clone(), [tensor.nbytes for tensor in tensors])
            self._down.append(buffer)
            hosts = {
                id(tensor): run.view(tensor.dtype).view(tensor.shape) for tensor, run in zip(tensors, runs, strict=True)
            }
            return [{name: hosts.get(id(value), value) for name, value in output.items()} for output in outputs]

        return wait


class CudaTransfer(SlabTransfer):
    """Copies between the host and a CUDA device, on the current stream.

    Args:
        device: the device.
    """

    pin_memory = True
    wants_steady_shapes = True  # ONNX Runtime rebuilds its cuDNN plans

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        # EXACT means float32, and cuDNN would convolve in TF32. No runner is made before its device's transfer.
        torch.backends.cudnn.allow_tf32 = False

    def attach(self) -> None:
        """Make the device the calling thread's current one, or CUDA calls without a device would use GPU 0."""
        torch.cuda.set_device(self._device)

    def allocate(self, nbytes: int) -> Tensor:
        """Return a pinned buffer, uint8 (nbytes,)."""
        return torch.empty(nbytes, dtype=torch.uint8, pin_memory=True)

    def upload(self, tensors: Sequence[Tensor]) -> Tensor:
        """Begin to copy tensors to the device. torch reuses pinned memory only once the copies from it are done."""
        first = tensors[0]
        # With other strides, torch would rearrange each tensor on the host first.
        strides = (first.shape[1:].numel(), *first.stride()[1:])
        batch = torch.empty_strided(_shape(tensors), strides, dtype=first.dtype, device=self._device)
        return copy_stacks(tensors, batch, non_blocking=True)

    def download(self, tensor: Tensor, into: Tensor) -> None:
        """Begin to copy a tensor from the device into a slab."""
        into.copy_(tensor, non_blocking=True)

    def record(self) -> Event:
        """Return the event that all that was given to the device so far is done."""
        # A thread spins on a core while it waits for an event that is not blocking.
        event: Any = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]  # torch has no types for it
        event.record(torch.cuda.current_stream(self._device))
        done: Event = event
        return done

    def is_lost(self) -> bool:
        """Return whether the context is poisoned: after an illegal access, say, every later call fails too."""
        try:
            with CAPTURE_LOCK:
                torch.cuda.synchronize(self._device)
        except Exception:  # noqa: BLE001 - torch raises several kinds, by version
            return True
        return False

    def release(self) -> None:
        """Give memory that is kept for later back to the device."""
        torch.cuda.empty_cache()


def _shape(stacks: Sequence[Tensor]) -> tuple[int, ...]:
    return sum(stack.shape[0] for stack in stacks), *stacks[0].shape[1:]


@functools.cache
def transfer_for(device: torch.device) -> Transfer:
    """Return the one transfer of a device."""
    return CudaTransfer(device) if device.type == "cuda" else HostTransfer()
