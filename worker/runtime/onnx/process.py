"""Runs an ONNX model in a child process with limited memory and time, and replaces that process if it fails.

The process contains crashes and hangs. It is no sandbox: it has the worker's user, files and network.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import mmap
import os
import socket
import subprocess
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

import psutil
import torch
from torch import Tensor

from zoofleet import _launcher
from zoofleet.errors import (
    DeadlineExceededError,
    InternalError,
    InvalidArgumentError,
    InvalidWeightsError,
    ResourceExhaustedError,
    UnavailableError,
    ZoofleetError,
)
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.runtime.device.devices import available_host_memory
from zoofleet.worker.runtime.device.transfer import CPU_LANES, transfer_for
from zoofleet.worker.runtime.onnx import process_main
from zoofleet.worker.runtime.onnx.process_main import AREA_BYTES, MESSAGE_BYTES
from zoofleet.worker.runtime.onnx.stored import graph_offset
from zoofleet.worker.video.memory_files import fix_size, memory_file

__all__ = ["FAILURES", "ModelProcess", "expected_bytes"]

_log: Final = logging.getLogger(__name__)

FAILURES: Final = Counter(crash=0, memory=0, timeout=0)
"""The number of processes that were lost or killed, by cause."""

_CHANNELS: Final = CPU_LANES + 1
"""One for each of the batcher's threads."""

_FILE_COPIES: Final = 3
"""Loading takes about this many times the file's size."""

_CONTEXT_BYTES: Final = 512 << 20
"""GPU memory of a process's CUDA context and libraries, which the provider's own limit does not cover."""

_CUDA_HOST_BYTES: Final = 8 << 30
"""Writable address space for the CUDA libraries."""

_POLL_SECONDS: Final = 0.05
_FROZEN_SECONDS: Final = 5.0
"""A poll that takes this long means that the worker was suspended. That time does not count against the model."""

_MARGIN_BYTES: Final = 256 << 20
"""A process that grows while the host has less free memory is killed: a container at its limit loses all processes."""

_LOAD_SECONDS: Final = 120.0
"""Minimum time limit for loading. ONNX Runtime computes a graph's constant parts then, which may never end."""

_SUSPECT_FACTOR: Final = 20
_SUSPECT_SECONDS: Final = 5.0
"""After a timeout, a run may take that many times the model's slowest good run, and at least this long."""

_SUSPECT_TIMEOUTS: Final = 10
"""How long that lasts, in timeouts. So a model that hangs on many items cannot occupy the worker."""

_Cause = Literal["crash", "memory", "timeout"]


class _LostError(Exception):
    """The process has ended, or must be killed."""

    def __init__(self, cause: _Cause) -> None:
        self.cause: _Cause = cause


@dataclass(frozen=True, slots=True)
class _Channel:
    end: socket.socket
    area: Tensor  # float32 (AREA_BYTES / 4,), shared with the process


class _Child:
    """One process and its channels."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.channels: list[_Channel] = []
        self.memory_bytes = 0
        """Resident memory after its last answer."""
        with contextlib.ExitStack() as passed:
            descriptors = []
            for _ in range(_CHANNELS):
                ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
                ours.settimeout(_POLL_SECONDS)
                passed.enter_context(theirs)
                passed.callback(os.close, area := memory_file("onnx"))
                fix_size(area, AREA_BYTES)
                self.channels.append(_Channel(ours, torch.frombuffer(mmap.mmap(area, AREA_BYTES), dtype=torch.float32)))
                descriptors.append((theirs.fileno(), area))
            argument = json.dumps({**settings, "channels": descriptors})
            self._process = subprocess.Popen(
                _launcher.command(process_main.__name__, argument, memory=settings["memory"]),
                stdin=subprocess.PIPE,  # stays open, so that the child can tell when the worker has died
                stdout=subprocess.DEVNULL,
                pass_fds=(settings["file"], *(each for pair in descriptors for each in pair)),
                env=_launcher.environment("CUDA_", "NVIDIA_", OPENBLAS_NUM_THREADS="1"),
                start_new_session=True,  # Ctrl+C must not end it while the worker drains
            )
        self._usage = psutil.Process(self._process.pid)
        self.kill = weakref.finalize(self, _kill, self._process)
        weakref.finalize(self, _close, [channel.end for channel in self.channels])

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def answer(self, channel: _Channel, deadline: float) -> dict[str, Any]:
        """Wait for a message until a time of the monotonic clock."""
        while True:
            began = time.monotonic()
            try:
                answer: dict[str, Any] = json.loads(channel.end.recv(MESSAGE_BYTES))
            except TimeoutError:
                if (waited := time.monotonic() - began) > _FROZEN_SECONDS:
                    deadline += waited
                if time.monotonic() >= deadline:
                    raise _LostError("timeout") from None
                if self._resident() > self.memory_bytes + _MARGIN_BYTES and available_host_memory() < _MARGIN_BYTES:
                    raise _LostError("memory") from None
                continue
            except (OSError, ValueError):  # at its end, the socket gives an empty message
                raise _LostError("crash") from None
            if answer.get("is_memory"):
                raise _LostError("memory")  # its allocator would keep what it has taken so far
            self.memory_bytes = self._resident()
            return answer

    def _resident(self) -> int:
        with contextlib.suppress(psutil.Error):
            return int(self._usage.memory_info().rss)
        return 0


def _kill(process: subprocess.Popen[bytes]) -> bool:
    with process:  # waits for it
        process.kill()
    return True


def _close(ends: Sequence[socket.socket]) -> None:
    for end in ends:
        end.close()


def expected_bytes(size: int, device: torch.device, config: WorkerConfig) -> int:
    """Return the memory of `device` that a file of `size` bytes needs to load. On a GPU, that is also its limit."""
    return _CONTEXT_BYTES + 2 * size + config.onnx_gpu_bytes if device.type == "cuda" else _FILE_COPIES * size


class ModelProcess:
    """An ONNX model in its process. Several threads may run batches at once.

    A run that loses its process may not be at fault, so it is repeated once, alone in a new process.

    Args:
        name: the model's name, for errors.
        path: its stored file.
        device: the worker's device.
        config: the worker's settings.

    Attributes:
        fallback: why the model runs on the CPU although the device is a GPU. Otherwise empty.
        has_cuda: whether the installed ONNX Runtime has the CUDA provider.
        cpu_seconds: the CPU time of the last run, if the model has one thread.

    Raises:
        InvalidWeightsError: ONNX Runtime cannot load the model, or not in time.
        ResourceExhaustedError: loading exceeds the memory limit.
    """

    def __init__(self, name: str, path: Path, device: torch.device, config: WorkerConfig) -> None:
        self.fallback = ""
        self.has_cuda = False
        self.cpu_seconds = 0.0
        self._name = name
        self._config = config
        self._file = path.open("rb")  # a new process needs it even if the cache has evicted it
        self._close_file = weakref.finalize(self, self._file.close)
        size = os.fstat(self._file.fileno()).st_size
        self._gpu_bytes = expected_bytes(size, device, config) if device.type == "cuda" else 0
        threads, memory = config.resolved_threads(), config.onnx_memory_bytes + _FILE_COPIES * size
        self._load_seconds = max(config.onnx_timeout, _LOAD_SECONDS)
        self._settings = {
            "file": self._file.fileno(),
            "offset": graph_offset(self._file),
            "threads": threads if self._gpu_bytes else threads // transfer_for(device).lanes(threads),
            "memory": memory + (_CUDA_HOST_BYTES if self._gpu_bytes else 0),
            "timeout": self._load_seconds,
            "gpu": device.index or 0 if self._gpu_bytes else None,
            "gpu_bytes": self._gpu_bytes - _CONTEXT_BYTES,
        }
        self._turns = threading.Condition()
        self._free = list(range(_CHANNELS))
        self._exclusive = 0  # runs that have, or wait for, all channels
        self._is_serial = False  # whether the memory holds only one run at a time
        self._slowest = 0.0  # seconds per input value
        self._suspect_until = 0.0
        self._starting = threading.Lock()
        try:
            self._child = self._start(math.inf)
        except _LostError as lost:
            if lost.cause == "timeout":
                raise InvalidWeightsError(f"loading {name} took more than {self._load_seconds:g} s") from None
            error = self._error(lost, "loading")
            raise error if lost.cause == "memory" else InvalidWeightsError(str(error)) from None

    @property
    def is_on_gpu(self) -> bool:
        """Whether the CUDA provider runs the model."""
        return bool(self._gpu_bytes) and not self.fallback

    @property
    def host_bytes(self) -> int:
        """The resident memory of the process after its last run."""
        return self._child.memory_bytes

    @property
    def device_bytes(self) -> int:
        """The memory that counts against the worker's budget: on a GPU its limit there, otherwise `host_bytes`."""
        return self._gpu_bytes * self.is_on_gpu if self._gpu_bytes else self.host_bytes

    def close(self) -> None:
        """End the process. Later runs fail."""
        self._close_file()
        self._child.kill()

    def run(self, shape: Sequence[int], fill: Callable[[Tensor], object], outputs: Sequence[str]) -> list[Tensor]:
        """Run one batch, and return the named outputs as float32.

        Args:
            shape: the batch's shape, (N, 3, h, w).
            fill: writes the batch into a float32 tensor of that shape.
            outputs: names of the graph's outputs.

        Raises:
            InvalidArgumentError: the model fails on this input.
            DeadlineExceededError: it exceeds the time limit.
            ResourceExhaustedError: it exceeds the memory limit.
            InternalError: the process crashed twice.
        """
        if 4 * math.prod(shape) > AREA_BYTES:
            raise ResourceExhaustedError(f"an input of {tuple(shape)} for {self._name}; accepted: at most 1 GiB")
        limit = time.monotonic() + 0.9 * self._config.hang_timeout  # the worker must never take this for a hung device
        try:
            try:
                with self._turn(limit, is_exclusive=self._is_serial) as index:
                    return self._attempt(index, shape, fill, outputs, limit)
            except _LostError as lost:
                if lost.cause == "timeout":
                    raise
                cause = lost.cause
            with self._turn(limit, is_exclusive=True) as index:
                results = self._attempt(index, shape, fill, outputs, limit)
            self._is_serial |= cause == "memory"
            return results
        except _LostError as lost:
            raise self._error(lost, "running") from None

    @contextlib.contextmanager
    def _turn(self, limit: float, *, is_exclusive: bool) -> Iterator[int]:
        """Provide the index of a free channel. An exclusive turn waits until no other run is left."""

        def is_due() -> bool:
            return len(self._free) == _CHANNELS if is_exclusive else bool(self._free) and not self._exclusive

        taken: list[int] = []
        try:
            with self._turns:
                self._exclusive += is_exclusive
                if not self._turns.wait_for(is_due, limit - time.monotonic()):
                    raise _LostError("timeout")
                taken.append(self._free.pop())
            yield taken[0]
        finally:
            with self._turns:
                self._exclusive -= is_exclusive
                self._free += taken
                self._turns.notify_all()

    def _attempt(
        self, index: int, shape: Sequence[int], fill: Callable[[Tensor], object], outputs: Sequence[str], limit: float
    ) -> list[Tensor]:
        with self._starting:
            if not self._child.is_running:
                self._lose(self._child, "crash")
                self._child = self._start(limit)
            child = self._child
        channel, values = child.channels[index], math.prod(shape)
        fill(channel.area[:values].view(*shape))
        began, timeout = time.monotonic(), self._config.onnx_timeout
        if began < self._suspect_until:
            timeout = min(timeout, max(_SUSPECT_SECONDS, _SUSPECT_FACTOR * self._slowest * values))
        with contextlib.suppress(OSError):  # the answer shows that the process has ended
            channel.end.send(json.dumps({"shape": shape, "outputs": outputs}).encode())
        try:
            answer = child.answer(channel, min(began + timeout, limit))
        except _LostError as lost:
            if lost.cause == "timeout":
                self._suspect_until = time.monotonic() + _SUSPECT_TIMEOUTS * self._config.onnx_timeout
            self._lose(child, lost.cause)
            raise
        if "error" in answer:
            raise InvalidArgumentError(f"{self._name} fails on an input of {tuple(shape)}: {answer['error']!r}")
        self._slowest = max(self._slowest, (time.monotonic() - began) / values)
        self.cpu_seconds = answer["cpu_seconds"]
        sizes = [math.prod(each) for each in answer["shapes"]]
        parts = torch.split(channel.area[: sum(sizes)].clone(), sizes)
        return [part.view(each) for part, each in zip(parts, answer["shapes"], strict=True)]

    def _start(self, limit: float) -> _Child:
        if self._file.closed:
            raise UnavailableError(f"{self._name} was unloaded")
        child = _Child(self._settings)
        try:
            answer = child.answer(child.channels[0], min(time.monotonic() + self._load_seconds, limit))
        except _LostError as lost:
            self._lose(child, lost.cause)
            raise
        if "error" in answer:
            child.kill()
            raise InvalidWeightsError(f"ONNX Runtime {answer['version']} cannot load {self._name}: {answer['error']!r}")
        self.fallback, self.has_cuda = answer["fallback"], answer["has_cuda"]
        return child

    def _lose(self, child: _Child, cause: _Cause) -> None:
        if child.kill():  # only for the first of the runs that notice
            FAILURES[cause] += 1
            _log.warning("the process of %s has ended (%s); the next run starts a new one", self._name, cause)

    def _error(self, lost: _LostError, action: str) -> ZoofleetError:
        if lost.cause == "timeout":
            return DeadlineExceededError(
                f"{action} {self._name} timed out; the limit is {self._config.onnx_timeout:g} s (worker setting "
                "--onnx-timeout), and less soon after another timeout"
            )
        if lost.cause == "memory":
            setting = "--onnx-gpu-bytes or --onnx-memory-bytes" if self.is_on_gpu else "--onnx-memory-bytes"
            return ResourceExhaustedError(
                f"{action} {self._name} needs more memory than the worker has free or allows (worker setting {setting})"
            )
        return InternalError(f"the process of {self._name} crashed while {action} it")
