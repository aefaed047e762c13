"""The classes or boxes of many items as flat arrays, which become messages or Arrow columns directly.

Shapes: N items, K classes or objects of all items, D numbers in an embedding.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from zoofleet._values.outcomes.base import Bool, Float32, Int64, categories_of, rounded_array
from zoofleet._values.outcomes.classification import Classification
from zoofleet._values.outcomes.detections import Detections
from zoofleet._wire.splice import bytes_field, number_field, string_field
from zoofleet.v1 import vision_pb2


@dataclass(frozen=True, slots=True, eq=False)
class OutcomeBatch:
    """N classifications, or N detections without masks and keypoints. Each item's best row comes first.

    Attributes:
        counts: int64 (N,), the rows of each item.
        labels: int64 (K,).
        scores: float32 (K,).
        names: all categories of the model, by label.
        embeddings: float32 (N, D), for classifications with `embed`.
        boxes: float32 (K, 4), x0, y0, x1, y1 in pixels. Only detections have it.
        image_sizes: int64 (N, 2), height and width. Only detections have it.
    """

    counts: Int64
    labels: Int64
    scores: Float32
    names: Sequence[str]
    embeddings: Float32 | None = None
    boxes: Float32 | None = None
    image_sizes: Int64 | None = None

    @classmethod
    def joined(cls, batches: Sequence[OutcomeBatch]) -> OutcomeBatch:
        """Concatenate one or more batches of one task."""
        arrays = [batch._arrays() for batch in batches]
        joined: dict[str, Any] = {name: np.concatenate([each[name] for each in arrays]) for name in arrays[0]}
        return replace(batches[0], **joined)

    @property
    def nbytes(self) -> int:
        """The memory of the arrays."""
        return sum(array.nbytes for array in self._arrays().values())

    @property
    def offsets(self) -> Int64:
        """The bounds of the items' rows, int64 (N + 1,)."""
        return np.concatenate([[0], self.counts.cumsum()])

    def with_rows(self, is_kept: Bool) -> OutcomeBatch:
        """Return the same items with only the rows of a mask (K,)."""
        counts = np.diff(np.concatenate([[0], is_kept.cumsum()])[self.offsets])
        boxes = None if self.boxes is None else self.boxes[is_kept]
        return replace(self, counts=counts, labels=self.labels[is_kept], scores=self.scores[is_kept], boxes=boxes)

    def outcome(self, item: int) -> Classification | Detections:
        """Return the outcome of one item."""
        rows = slice(*self.offsets[item : item + 2])
        labels, scores = self.labels[rows], self.scores[rows]
        categories = categories_of(labels, self.names)
        if self.boxes is not None and self.image_sizes is not None:
            return Detections(tuple(self.image_sizes[item].tolist()), self.boxes[rows], scores, labels, categories)
        return Classification(labels, scores, categories, None if self.embeddings is None else self.embeddings[item])

    def fields(self) -> list[bytes]:
        """Return each outcome as a serialized field of `Result`, with the values of its `to_proto`."""
        kind = vision_pb2.Classification if self.boxes is None else vision_pb2.Detections
        bounds, labels = list(pairwise(accumulate(self.counts.tolist(), initial=0))), self.labels.tolist()
        # The wire format lets repeated fields alternate, so each label is encoded once, with its category.
        used = list(set(labels))
        encoded = {
            label: _label_fields(kind, label, name)
            for label, name in zip(used, categories_of(np.array(used), self.names), strict=True)
        }
        rows = [encoded[label] for label in labels]
        parts = [
            [b"".join(rows[start:end]) for start, end in bounds],
            _packed(kind.SCORES_FIELD_NUMBER, self.scores, bounds),
        ]
        if self.embeddings is not None:
            each_item = pairwise(range(len(bounds) + 1))
            parts.append(_packed(vision_pb2.Classification.EMBEDDING_FIELD_NUMBER, self.embeddings, each_item))
        number = vision_pb2.Result.CLASSIFICATION_FIELD_NUMBER
        if self.boxes is not None and self.image_sizes is not None:
            number = vision_pb2.Result.DETECTIONS_FIELD_NUMBER
            parts.append(_packed(vision_pb2.Detections.BOXES_FIELD_NUMBER, self.boxes, bounds))
            parts.append(
                [vision_pb2.Detections(height=h, width=w).SerializeToString() for h, w in self.image_sizes.tolist()]
            )
        return [bytes_field(number, b"".join(each)) for each in zip(*parts, strict=True)]

    def columns(self) -> dict[str, Any]:
        """Return the values of the outcomes' records as `pyarrow` arrays of length N, by key."""
        import pyarrow as pa

        offsets = pa.array(self.offsets, pa.int32())

        def by_item(values: Any) -> Any:
            return pa.ListArray.from_arrays(offsets, values)

        def lists(matrix: Any) -> Any:
            bounds = pa.array(np.arange(len(matrix) + 1) * matrix.shape[1], pa.int32())
            return pa.ListArray.from_arrays(bounds, matrix.ravel())

        used, places = np.unique(self.labels, return_inverse=True)
        columns = {
            "task": pa.repeat("classify" if self.boxes is None else "detect", len(self.counts)),
            "labels": by_item(self.labels),
            "categories": by_item(pa.array(categories_of(used, self.names), pa.string()).take(places)),
            "scores": by_item(rounded_array(self.scores, 6).astype(np.float32)),
        }
        if self.embeddings is not None:
            columns["embedding"] = lists(self.embeddings)
        if self.boxes is not None and self.image_sizes is not None:
            columns["boxes"] = by_item(lists(rounded_array(self.boxes, 2).astype(np.float32)))
            columns["image_size"] = lists(self.image_sizes.astype(np.int32))
        return columns

    def _arrays(self) -> dict[str, Any]:
        return {name: value for name in self.__slots__ if isinstance(value := getattr(self, name), np.ndarray)}


@lru_cache(4096)
def _label_fields(kind: Any, label: int, category: str) -> bytes:
    return number_field(kind.LABELS_FIELD_NUMBER, label) + string_field(kind.CATEGORIES_FIELD_NUMBER, category)


def _packed(number: int, values: Float32, bounds: Iterable[tuple[int, int]]) -> list[bytes]:
    """Return runs of an array's rows as packed fields, which hold its own bytes."""
    data, row = values.astype("<f4", copy=False).tobytes(), 4 * math.prod(values.shape[1:])
    return [bytes_field(number, data[start * row : end * row]) for start, end in bounds]
