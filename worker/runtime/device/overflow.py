"""Detects float16 overflow in a batch without an extra wait for the device."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

import torch
from torch import Tensor

from zoofleet.worker.runtime.device.stacks import Stacked
from zoofleet.worker.runtime.device.transfer import Transfer

__all__ = ["checked", "watch"]

_Outputs: TypeAlias = Sequence[Mapping[str, Tensor]]


class _Batch(threading.local):
    sums: list[Tensor] | None = None


_batch: Final = _Batch()


def watch(tensors: Iterable[Tensor]) -> None:
    """Require the float32 outputs of a float16 region to be finite. Does nothing outside of `checked`."""
    if _batch.sums is not None:
        _batch.sums += [tensor.sum() for tensor in tensors if tensor.is_floating_point()]


def checked(forward: Callable[[], _Outputs], transfer: Transfer) -> Callable[[], _Outputs]:
    """Run a forward pass and start copying its outputs to the host.

    Returns:
        A function that waits for the outputs. It raises FloatingPointError if a watched tensor was not finite.
    """
    sums: list[Tensor] = []
    _batch.sums = sums
    try:
        outputs = forward()
    finally:
        _batch.sums = None
    parts = [outputs.tensors] if isinstance(outputs, Stacked) else outputs
    wait = transfer.to_host([*parts, {"sum": torch.stack(sums).sum()}] if sums else parts)

    def wait_and_check() -> _Outputs:
        results = list(wait())
        if sums and not math.isfinite(results.pop()["sum"]):
            raise FloatingPointError("float16 overflowed")
        return replace(outputs, tensors=results[0]) if isinstance(outputs, Stacked) else results

    return wait_and_check
