"""The inputs and outputs of many items in shared tensors.

Every call into torch releases and reacquires the GIL, so a tensor for a single item is created only on demand.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor


def new_buffer(nbytes: int, *, pin_memory: bool) -> Tensor:
    """Return uninitialized memory for the inputs of a run, uint8 (nbytes,)."""
    if pin_memory:
        return torch.empty(nbytes, dtype=torch.uint8, pin_memory=True)
    # torch aligns its memory, and glibc before 2.38 does not reuse a freed aligned block for another of equal size.
    return torch.from_numpy(np.empty(nbytes, np.uint8))


class BufferedImage(Sequence[Tensor]):
    """The inputs of an item that is one image, uint8 (3, H, W) with interleaved channels, in a shared buffer.

    Args:
        buffer: uint8, flat.
        offset: the image's first byte.
        size: (H, W).
    """

    __slots__ = ("buffer", "nbytes", "offset", "size")

    def __init__(self, buffer: Tensor, offset: int, size: tuple[int, int]) -> None:
        self.buffer = buffer
        self.offset = offset
        self.size = size
        self.nbytes = 3 * size[0] * size[1]

    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: Any) -> Any:
        return (self.buffer.as_strided((3, *self.size), (1, 3 * self.size[1], 3), self.offset),)[index]

    def stack(self, count: int) -> Tensor:
        """Return a view (count, 3, H, W) of this image and those that follow it in the buffer."""
        return self.buffer.as_strided((count, 3, *self.size), (self.nbytes, 1, 3 * self.size[1], 3), self.offset)

    def follows(self, other: Sequence[Tensor]) -> bool:
        """Return whether this image lies directly after another of its size."""
        return (
            type(other) is BufferedImage
            and other.buffer is self.buffer
            and (other.offset + other.nbytes, other.size) == (self.offset, self.size)
        )


def stacks_of(inputs: Iterable[Sequence[Tensor]], index: int = 0) -> list[Tensor]:
    """Return input `index` of all items, in order, as the fewest possible views (n, ...). Nothing is copied."""
    runs: list[list[Sequence[Tensor]]] = []
    for each in inputs:
        if runs and type(each) is BufferedImage and each.follows(runs[-1][-1]):
            runs[-1].append(each)
        else:
            runs.append([each])
    return [run[0].stack(len(run)) if isinstance(run[0], BufferedImage) else run[0][index][None] for run in runs]


def copy_stacks(stacks: Iterable[Tensor], batch: Tensor, *, non_blocking: bool = False) -> Tensor:
    """Copy stacks (n, ...) to consecutive rows of a batch (N, ...), and return the batch."""
    start = 0
    for stack in stacks:
        end = start + stack.shape[0]
        batch[start:end].copy_(stack, non_blocking=non_blocking)
        start = end
    return batch


@dataclass(frozen=True, slots=True, eq=False)
class Stacked(Sequence[Mapping[str, Tensor]]):
    """The outputs of a batch of N items.

    Attributes:
        tensors: (N, ...) by name, or with `offsets` (K, ...).
        offsets: if items have different numbers of rows, the N + 1 boundaries of the items' rows.
    """

    tensors: Mapping[str, Tensor]
    offsets: Sequence[int] | None = None

    @classmethod
    def joined(cls, outputs: Sequence[Mapping[str, Tensor]]) -> Stacked:
        """Concatenate the outputs of items that have any number of rows, such as detections."""
        counts = [next(iter(each.values())).shape[0] for each in outputs]
        if len(outputs) == 1:
            return cls(outputs[0], [0, *counts])
        tensors = {name: torch.cat([each[name] for each in outputs]) for name in outputs[0]}
        return cls(tensors, list(accumulate(counts, initial=0)))

    def __len__(self) -> int:
        return next(iter(self.tensors.values())).shape[0] if self.offsets is None else len(self.offsets) - 1

    def __getitem__(self, index: Any) -> Any:
        return list(self)[index]

    def __iter__(self) -> Iterator[Row]:
        last = len(self) - 1
        return iter([Row(self, index, index == last) for index in range(last + 1)])

    @property
    def names(self) -> Collection[str]:
        """The names of each item's outputs."""
        return self.tensors.keys()

    def value(self, name: str, item: int) -> Tensor:
        """Return one output of one item."""
        tensor, offsets = self.tensors[name], self.offsets
        return tensor[item] if offsets is None else tensor[offsets[item] : offsets[item + 1]]

    def followed_by(self, others: Sequence[Stacked]) -> Stacked:
        """Concatenate batches of one task that have `offsets`."""
        offsets = [0]
        for outputs in (self, *others):
            offsets += [offsets[-1] + end for end in (outputs.offsets or ())[1:]]
        return Stacked(Stacked.joined([outputs.tensors for outputs in (self, *others)]).tensors, offsets)

    def array(self, name: str, items: list[int]) -> npt.NDArray[Any]:
        """Return a copy of some items' rows of a tensor, which must be on the CPU. The items are in order."""
        values = self.tensors[name].numpy()
        if len(items) == len(self):
            return values.copy()
        if (offsets := self.offsets) is not None:
            items = [row for item in items for row in range(offsets[item], offsets[item + 1])]
        return values[items]


@dataclass(frozen=True, slots=True, eq=False)
class PerItemOutputs(Stacked):
    """A batch's single large output, kept as one tensor per item because shapes differ. `tensors` is keyed by index."""

    name: str = ""

    @classmethod
    def of(cls, name: str, tensors: Sequence[Tensor]) -> PerItemOutputs:
        """Wrap one tensor per item, without copying."""
        return cls({str(item): tensor for item, tensor in enumerate(tensors)}, range(len(tensors) + 1), name)

    @property
    def names(self) -> Collection[str]:
        """The name of the only output."""
        return (self.name,)

    def value(self, name: str, item: int) -> Tensor:
        """Return an item's tensor."""
        if name != self.name:
            raise KeyError(name)
        return self.tensors[str(item)]

    def followed_by(self, others: Sequence[Stacked]) -> PerItemOutputs:
        """Concatenate the items of several batches, without copying their tensors."""
        return PerItemOutputs.of(
            self.name, [tensor for outputs in (self, *others) for tensor in outputs.tensors.values()]
        )


class Row(Mapping[str, Tensor]):
    """The outputs of one item of a batch."""

    __slots__ = ("batch", "index", "is_last")

    def __init__(self, batch: Stacked, index: int, is_last: bool) -> None:
        self.batch = batch
        self.index = index
        self.is_last = is_last

    def __getitem__(self, name: str) -> Tensor:
        return self.batch.value(name, self.index)

    def __iter__(self) -> Iterator[str]:
        return iter(self.batch.names)

    def __len__(self) -> int:
        return len(self.batch.names)
