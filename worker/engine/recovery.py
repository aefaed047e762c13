"""Decides what happens to the items of a batch that failed."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

import torch

from zoofleet._serving.faults import fault
from zoofleet.errors import (
    CancelledError,
    DeadlineExceededError,
    ResourceExhaustedError,
    ZoofleetError,
)
from zoofleet.worker.engine.fair_queue import Entry, Taken
from zoofleet.worker.runtime.plan import EXACT
from zoofleet.worker.runtime.transfer import Transfer

_log: Final = logging.getLogger(__name__)

_NO_MEMORY: Final = "DefaultCPUAllocator"
"""What the RuntimeError of torch's CPU allocator names, which has no type of its own."""


class Recovery:
    """Classifies the errors of forward passes.

    Args:
        transfer: the way to the device.
        lost: called if the device is lost. Must end the process.
        shrink: lowers the batch size after a batch ran out of memory, and returns the new maximum.
    """

    def __init__(
        self, transfer: Transfer, lost: Callable[[BaseException], NoReturn], shrink: Callable[[Taken], int]
    ) -> None:
        self._transfer = transfer
        self._lost = lost
        self._shrink = shrink

    def reason(self, taken: Taken, error: Exception) -> ZoofleetError | None:
        """Return what the only item of a batch that failed is told, None where the batch has several.

        Called while the error is handled. Nothing of the error must be kept: its traceback holds the tensors that the
        batch had in memory.
        """
        if self._transfer.is_lost():
            self._lost(error)
        count, name = len(taken.batch), taken.batch[0].runner.name
        if _is_out_of_memory(error):
            most = self._shrink(taken)
            _log.warning(
                "out of memory for a batch of %d items of %s; limiting the batch size to %d", count, name, most
            )
            self._transfer.release()
            if count == 1:
                return ResourceExhaustedError(
                    f"the worker ran out of memory running {name} on this item", retry_after=1.0
                )
        elif taken.batch[0].plan is not EXACT and not name.activation_ranges:  # INT8 never falls back to float32
            taken.batch[0].runner.drop(taken.batch[0].plan, error)
            for entry in taken.batch:
                entry.fall_back()
        elif count > 1:
            _log.warning("a batch of %d for %s failed (%s); retrying in halves", count, name, error)
        else:
            return error if isinstance(error, ZoofleetError) else fault(f"a forward pass of {name}")
        return None


def recover(taken: Taken, reason: ZoofleetError | None, run: Callable[[Taken], None]) -> None:
    """Answer the only item of a failed batch with the reason, or run the batch's halves one after the other.

    One item at fault among N costs 2 log2(N) more batches. If a plan failed, they run by EXACT.
    """
    if reason is not None:
        taken.batch[0].done(reason)
        return
    middle = len(taken.batch) // 2
    for entries in (taken.batch[:middle], taken.batch[middle:]):
        drop([entry for entry in entries if entry.cancelled])
        if left := [entry for entry in entries if not entry.cancelled]:
            run(Taken(left[0].group, left, []))


def drop(entries: Sequence[Entry]) -> None:
    """Answer items that were cancelled or passed their deadline before they ran."""
    for entry in entries:
        if entry.cancelled:
            entry.done(CancelledError("cancelled before it ran"))
        else:
            entry.done(DeadlineExceededError("the item's deadline passed before it ran"))


def _is_out_of_memory(error: Exception) -> bool:
    """Return whether an error says that the device, or the host, has no memory left for what was asked."""
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or (
        isinstance(error, RuntimeError) and _NO_MEMORY in str(error)
    )
