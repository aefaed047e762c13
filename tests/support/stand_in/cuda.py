"""A model of `torch.cuda`: contexts, streams, events, graphs and memory.

Work is done at once. A stream only counts what the host has not waited for yet.
"""

from __future__ import annotations

import contextlib
import sys
import warnings
from collections import Counter

import torch
from tests.support.stand_in.state import DEVICES, gpu, local, site
from torch import Tensor
from torch.utils._pytree import tree_leaves

_POOL_STREAMS = 32  # torch hands out this many of each priority, in turn
_ARCHITECTURES = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120", "compute_120"]  # of torch for CUDA 13


def tensors(tree):
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]


def index_of(device=None):
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return local.device if index is None else index


def _init():
    if gpu.driver_version < 13000:
        raise RuntimeError(f"The NVIDIA driver on your system is too old (found version {gpu.driver_version}).")


def _is_available():
    try:
        _init()
    except RuntimeError as error:
        warnings.warn(f"CUDA initialization: {error}", stacklevel=1)
        return False
    return True


def _once_started(value):
    def get(device=None):
        _init()
        return value()

    return get


def use(index):
    """Do what any call that needs a device's context does."""
    _init()
    if gpu.poisoned:
        raise RuntimeError("CUDA error: an illegal memory access was encountered")
    if index not in gpu.contexts:
        gpu.contexts[index] = site()


def _forbid_during(captures):
    for graph in captures:
        graph.broken = True
    if captures:
        raise RuntimeError("CUDA error: operation not permitted when stream is capturing")


def wait(stream, what, times=1, until=None):
    """Make the host wait for a stream."""
    use(stream.index)
    _forbid_during([local.capture] if local.capture else [])
    gpu.syncs[what, site()] += times
    stream.done = max(stream.done, stream.issued if until is None else until)


class _Stream:
    def __init__(self, index, number):
        self.index, self.cuda_stream, self.issued, self.done = index, number, 0, 0
        self.device = torch.device("cuda", index)

    def synchronize(self):
        wait(self, "Stream.synchronize")

    def wait_stream(self, other):
        pass


_streams, _handed_out = {}, Counter()


def _stream(index, number):
    return _streams.get((index, number)) or _streams.setdefault((index, number), _Stream(index, number))


def _new_stream(device=None, priority=0):
    index = index_of(device)
    _handed_out[index, priority] += 1
    return _stream(index, 1 + _handed_out[index, priority] % _POOL_STREAMS - _POOL_STREAMS * priority)


def current_stream(device=None):
    index = index_of(device)
    return local.streams.get(index) or _stream(index, 0)


def _set_device(device):
    local.device = index_of(device)
    gpu.contexts.setdefault(local.device, site())


@contextlib.contextmanager
def _on_device(device):
    before, local.device = local.device, index_of(device)
    try:
        yield
    finally:
        local.device = before


@contextlib.contextmanager
def _on_stream(stream):
    before, local.streams[stream.index] = current_stream(stream.index), stream
    try:
        with _on_device(stream.index):
            yield
    finally:
        local.streams[stream.index] = before
        _set_device(local.device)  # torch restores the previous stream, and with it its device


def _synchronize(device=None):
    index = index_of(device)
    _forbid_during([graph for graph in gpu.captures if graph.index == index])  # of any thread, in any mode
    wait(current_stream(index), "synchronize")
    for each in list(_streams.values()):
        if each.index == index:
            each.done = each.issued


class _Event:
    def __init__(self, blocking=False):
        self._is_blocking = blocking

    def record(self, stream=None):
        self._stream = stream or current_stream()
        self._place = self._stream.issued

    def synchronize(self):
        use(self._stream.index)
        if not self._is_blocking:
            gpu.hazards["spins while it waits for an event", site()] += 1
        if self._stream.done < self._place:
            wait(self._stream, "Event.synchronize", until=self._place)


class _Graph:
    """Replays the recorded operators on the tensors of the capture, without the Python between them."""

    def __init__(self):
        self.steps, self.broken, self.index = [], False, 0

    def replay(self):
        use(self.index)
        gpu.operators["graph replay"] += 1
        with torch._C._DisableTorchDispatch(), torch._C.DisableTorchFunction(), torch.inference_mode():
            for operator, arguments, keywords, kept in self.steps:
                for old, new in zip(tensors(kept), tensors(operator(*arguments, **keywords)), strict=True):
                    if old.data_ptr() != new.data_ptr():
                        old.copy_(new)


@contextlib.contextmanager
def _capturing(graph, pool=None, stream=None, capture_error_mode="global"):
    _synchronize()
    _empty_cache()
    empty_host_cache()
    with _on_stream(stream or _new_stream()):
        graph.index, local.capture = local.device, graph
        gpu.captures.append(graph)
        try:
            gpu.during_capture()
            yield
        finally:
            local.capture = None
            gpu.captures.remove(graph)
    if graph.broken:
        raise RuntimeError("CUDA error: operation failed due to a previous error during capture")


class Mark:
    """Device memory. It lives as long as its storage. What a capture allocates is not counted: a graph reuses it."""

    def __init__(self, index, nbytes):
        self.index, self.stream, self.foreign = index, current_stream(index), None
        self._nbytes, self._allocated, self._hazards = 0, gpu.allocated, gpu.hazards
        nbytes = 0 if local.capture else nbytes
        if gpu.allocated[index] + nbytes > gpu.fractions[index] * gpu.capacity:
            raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {nbytes} bytes")
        self._nbytes = nbytes
        gpu.allocated[index] += nbytes
        gpu.peak[index] = max(gpu.peak[index], gpu.allocated[index])
        gpu.reserved[index] = max(gpu.reserved[index], gpu.allocated[index])

    def __del__(self, is_finalizing=sys.is_finalizing):
        self._allocated[self.index] -= self._nbytes
        if self.foreign and self.foreign[0].done < self.foreign[1] and not is_finalizing():
            self._hazards["freed while another stream may read it", site()] += 1


class Pin:
    """Pinned memory. As in torch, its size is rounded up to a power of two, and a freed block is cached."""

    def __init__(self, nbytes):
        self._size, self._active = 1 << max(nbytes - 1, 0).bit_length(), gpu.pinned_active
        self._active[self._size] += 1
        gpu.pinned_owned[self._size] = max(gpu.pinned_owned[self._size], self._active[self._size])

    def __del__(self):
        self._active[self._size] -= 1


def _free_cached():
    """Freeing device or pinned memory waits for the whole device."""
    use(local.device)
    _forbid_during([graph for graph in gpu.captures if graph is not local.capture])


def _empty_cache():
    _free_cached()
    gpu.reserved[:] = gpu.allocated


def empty_host_cache():
    _free_cached()
    gpu.pinned_owned = gpu.pinned_active.copy()


def _host_memory_stats():
    active = sum(size * count for size, count in list(gpu.pinned_active.items()))
    return {"allocated_bytes.current": gpu.pinned_bytes, "active_bytes.current": active}


def _memory_info(device=None):
    use(index_of(device))
    return max(gpu.capacity - gpu.reserved[index_of(device)], 0), gpu.capacity


def _set_fraction(fraction, device=None):
    if not isinstance(fraction, float) or not 0 <= fraction <= 1:
        raise ValueError(f"Invalid fraction value: {fraction!r}")
    gpu.fractions[index_of(device)] = fraction


def _reset_peak(device=None):
    gpu.peak[index_of(device)] = gpu.allocated[index_of(device)]


FUNCTIONS = {
    "init": _init,
    "is_available": _is_available,
    "device_count": lambda: DEVICES,  # NVML also counts GPUs that CUDA cannot start
    "current_device": lambda: local.device,
    "set_device": _set_device,
    "device": _on_device,
    "get_device_name": _once_started(lambda: "stand-in"),
    "get_device_capability": _once_started(lambda: gpu.capability),
    "get_arch_list": lambda: _ARCHITECTURES,
    "is_bf16_supported": lambda *_, **__: True,
    "Stream": _new_stream,
    "stream": _on_stream,
    "current_stream": current_stream,
    "synchronize": _synchronize,
    "Event": _Event,
    "CUDAGraph": _Graph,
    "graph": _capturing,
    "graph_pool_handle": object,
    "is_current_stream_capturing": lambda: local.capture is not None,
    "empty_cache": _empty_cache,
    "host_memory_stats": _host_memory_stats,
    "mem_get_info": _memory_info,
    "set_per_process_memory_fraction": _set_fraction,
    "get_per_process_memory_fraction": lambda device=None: gpu.fractions[index_of(device)],
    "memory_allocated": lambda device=None: gpu.allocated[index_of(device)],
    "memory_reserved": lambda device=None: gpu.reserved[index_of(device)],
    "max_memory_allocated": lambda device=None: gpu.peak[index_of(device)],
    "reset_peak_memory_stats": _reset_peak,
}
