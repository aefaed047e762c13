"""How much a worker gets at once: by what items have cost it, or by the catalog's operations until it has measured."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import Final

from zoofleet import _catalog
from zoofleet._wire.limits import SEGMENT_FRAMES

_SECONDS_PER_GFLOP: Final = 0.01
"""What a worker is taken for that has measured nothing: a CPU with a few cores."""

_ONNX_GFLOPS: Final = 10.0
"""What an ONNX model is taken for while nothing is known of it."""

_THREAD_SECONDS_PER_GFLOP: Final = 0.03
"""What one CPU thread is taken for, on which an ONNX model is timed when it is added."""

_LEAST_CHUNK: Final = 16
"""Items of a chunk while nothing is known of its model's cost, and for workers with small windows."""

_UNMEASURED_ITEMS: Final = 64
"""Items of unknown cost at which any worker is busy. With more, it could keep a slow job from other workers."""

_CHUNKS: Final = 4
"""Chunks into which a window is divided, so that a worker has the next one while it answers the last."""

_DECODE_SECONDS: Final = SEGMENT_FRAMES * 0.05
"""How long a slow decoder takes for a segment. Segments with more device time than that keep the device busy."""

_UNREPORTED_DECODERS: Final = 2
"""The video decoders that every worker has."""

_SPAN_DECODERS: Final = 8
"""The decoders that one span keeps busy. Its files are read one after the other."""


class Pace:
    """What items cost one worker, as of a heartbeat.

    Args:
        item_seconds: the device time of an item by model, for those that the worker has measured.
        chunk_seconds: the device time that a chunk should take.
        chunk_items: the most items of a chunk.
        free_bytes: the memory that further models may take.
    """

    def __init__(
        self, item_seconds: Mapping[str, float], chunk_seconds: float, chunk_items: int, free_bytes: int = 1 << 62
    ) -> None:
        self._item_seconds = item_seconds
        self._chunk_seconds = chunk_seconds
        self._chunk_items = chunk_items
        self._costs: str | None = None
        self.crowded = "".join(f",{name}" for name, size in _weight_bytes().items() if size > free_bytes)
        """The builders whose weights do not fit beside the models that the worker has, as `claim.lua` takes them."""

    @property
    def costs(self) -> str:
        """The microseconds of an item by model or builder, as `claim.lua` takes them."""
        if self._costs is None:
            rows = expected_item_seconds(self._item_seconds).items()
            self._costs = "".join(f",{name}={max(round(seconds * 1e6), 1)}" for name, seconds in rows)
        return self._costs

    def window(self, window: int) -> int:
        """Return how many items the worker may hold, of which it works on `window` at once.

        More are under way where they are so cheap that it would wait for the next ones.
        """
        cheapest = min(self._item_seconds.values(), default=0.0)
        if not cheapest:
            return min(window, _UNMEASURED_ITEMS)
        return max(window, min(round(_CHUNKS * self._chunk_seconds / cheapest), _CHUNKS * self._chunk_items))

    def chunk(self, window: int) -> int:
        """Return the most items of a chunk for a worker that may hold `window`."""
        return min(self._chunk_items, max(_LEAST_CHUNK, window // _CHUNKS))

    def wants_segment(self, segments: Sequence[tuple[str, int]], decoders: int) -> bool:
        """Return whether a worker's segments of videos fill neither its decoders nor its device.

        Otherwise, a further segment would only be withheld from other workers.

        Args:
            segments: the model and the analyzed frames of each segment that it holds.
            decoders: `Worker.video_decoders`.
        """
        # A few more are on their way, so that a decoder does not wait for the next claim.
        most = decoders + math.ceil(decoders / 8) if decoders else _UNREPORTED_DECODERS
        seconds = sum(self._item_seconds.get(model, math.inf) * frames for model, frames in segments)
        return len(segments) < most and seconds <= _DECODE_SECONDS

    def wants_span(self, spans: Sequence[tuple[str, int, int]], decoders: int) -> bool:
        """Return whether a worker's spans of videos fill neither its decoders nor its device.

        Args:
            spans: the model, the segments and the analyzed frames of each span that it holds.
            decoders: `Worker.video_decoders`.
        """
        # On average, half of a span's segments are done, or have not been read yet.
        segments = sum(count for _, count, _ in spans) / 2
        seconds = sum(self._item_seconds.get(model, math.inf) * frames for model, _, frames in spans) / 2
        return decoders > _SPAN_DECODERS and segments < decoders and seconds <= _DECODE_SECONDS

    def is_busy(self, waiting: Mapping[str, int], window: int) -> bool:
        """Return whether the worker, which works on `window` items at once, has enough with so many of each model.

        A slow worker thus holds little, and neither the end of a job nor another tenant's items wait long for it. It
        always has an item to run, one to decode, and one to come.
        """
        seconds = sum(self._item_seconds.get(model, 0.0) * count for model, count in waiting.items())
        unknown = sum(count for model, count in waiting.items() if model not in self._item_seconds)
        if unknown >= min(window, _UNMEASURED_ITEMS):
            return True
        return seconds > self._chunk_seconds and sum(waiting.values()) >= 3


def expected_item_seconds(
    item_seconds: Mapping[str, float], added: Mapping[str, float] | None = None
) -> dict[str, float]:
    """Return the device time of an item by model where it was measured, and of every builder by its operations.

    Args:
        item_seconds: the device time of an item by model, as far as it was measured on one kind of device.
        added: the time of an item on one CPU thread, for ONNX models. It stands in until they are measured.
    """
    measured = {model: seconds for model, seconds in item_seconds.items() if seconds > 0}
    # ONNX models have no known operations, and a newer worker may have measured a builder that this catalog lacks.
    of_zoo = {model: builder for model in measured if (builder := model.partition("@")[0]) in _catalog.builders()}
    ratios = [measured[model] / ops for model, builder in of_zoo.items() if (ops := _gflops()[builder])]
    speed = statistics.median(ratios) if ratios else _SECONDS_PER_GFLOP
    scaled = {model: seconds * speed / _THREAD_SECONDS_PER_GFLOP for model, seconds in (added or {}).items()}
    return {**scaled, **measured, **{builder: gflops * speed for builder, gflops in _gflops().items()}}


def expected_rate(item_seconds: Mapping[str, float], models: Iterable[str]) -> float:
    """Return the items per second of a worker with these measurements that runs all the models on each item."""
    known = expected_item_seconds(item_seconds)
    return 1 / max(sum(known.get(model) or known.get(model.partition("@")[0], 1.0) for model in models), 1e-6)


@cache
def _weight_bytes() -> Mapping[str, int]:
    """Return the memory that weights take by builder, as float32."""
    return {name: 4 * info.num_params for name, info in _catalog.builders().items()}


@cache
def _gflops() -> Mapping[str, float]:
    """Return the operations of a forward pass in units of 10^9 by builder, as published with its weights."""
    found = dict.fromkeys(_catalog.ONNX_BUILDERS, _ONNX_GFLOPS)
    for builder in _catalog.builders():
        published = _catalog.weights(builder)
        best = next((weights for weights in published if weights.default), None) or (published or (None,))[0]
        found[builder] = float(best.meta.get("_ops", 1.0)) if best else 1.0
    return found
