"""Caches tensors that depend only on sizes, such as anchors, across batches.

Creating such a tensor on a CUDA device from Python numbers needs a host synchronization or several kernel launches.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from typing import Final

import torch
from torch import Tensor

from zoofleet.models.ops._cuda import upload

__all__ = ["Kept", "constant"]


class Kept:
    """A thread-safe LRU cache of tensors.

    Args:
        most: maximum number of cached tensors.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._tensors: OrderedDict[Hashable, Tensor] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, key: Hashable, like: Tensor, make: Callable[[], Tensor]) -> Tensor:
        """Return the cached tensor for this key, device and CUDA stream. On a cache miss, call `make`.

        Args:
            key: everything that the tensor depends on, except its device.
            like: any tensor of the current batch, on the device that `make` uses.
            make: creates the tensor.

        Returns:
            A shared tensor. Do not modify it.
        """
        # Bypass the cache in two cases. While torch.compile or export traces the model, tensors are placeholders
        # without values, which must not be cached. While a CUDA graph is being captured, it records memory addresses,
        # and would keep reading a cached tensor's address after the tensor was evicted and freed.
        if torch.compiler.is_compiling() or type(like) is not Tensor:
            return make()
        stream = 0
        if like.is_cuda:
            if torch.cuda.is_current_stream_capturing():
                return make()
            # Cache per stream, because another stream could read the tensor before it has been written.
            stream = torch.cuda.current_stream(like.device).cuda_stream
        full_key = (key, like.device, stream)
        with self._lock:
            if full_key in self._tensors:
                self._tensors.move_to_end(full_key)
                return self._tensors[full_key]
        # Autograd rejects tensors created in inference mode, and a later call may use this one for training.
        with torch.inference_mode(False), torch.no_grad():
            made = make()
        with self._lock:
            self._tensors[full_key] = made
            while len(self._tensors) > self._most:
                self._tensors.popitem(last=False)
        return made


_constants: Final = Kept(1024)


def constant(values: Sequence[float] | Sequence[Sequence[float]], like: Tensor) -> Tensor:
    """Return `values` as a cached tensor with the dtype and device of `like`. Do not modify it."""
    key = (tuple(tuple(v) if isinstance(v, Sequence) else v for v in values), like.dtype)
    return _constants.get(key, like, lambda: upload(torch.tensor(values, dtype=like.dtype), like.device))
