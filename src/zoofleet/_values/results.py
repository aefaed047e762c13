"""Results as numpy arrays and plain dataclasses; protobuf only in `to_proto` and `from_proto`.

Shapes: N objects, K keypoints of an object, H x W pixels of the original image.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeAlias

import numpy as np
import numpy.typing as npt
from PIL import Image

from zoofleet._media import flows, rle
from zoofleet._media.drawing.palette import voc_palette
from zoofleet._media.image.png import decode_png, encode_png
from zoofleet._values.columns import values_of
from zoofleet._values.counts import Counts
from zoofleet._wire.status import from_status
from zoofleet.errors import DataLossError, FailedPreconditionError, InvalidMediaError, ZoofleetError
from zoofleet.v1 import vision_pb2

if TYPE_CHECKING:
    from pandas import DataFrame

Float32: TypeAlias = npt.NDArray[np.float32]
Int64: TypeAlias = npt.NDArray[np.int64]
UInt8: TypeAlias = npt.NDArray[np.uint8]
Bool: TypeAlias = npt.NDArray[np.bool_]


class _Viewable:
    """The methods that a result and every outcome share. They import their modules late, since those import this."""

    __slots__ = ()

    def draw(self, image: str | os.PathLike[str] | bytes | Image.Image | UInt8) -> Image.Image:
        """Return an RGB copy of an image with the result drawn on it. Optical flow gives its color coding instead.

        Args:
            image: the image that the task ran on, at any scale: a path, encoded bytes, a PIL image, or a uint8 array
                (H, W, 3), (H, W, 4) or (H, W). Its EXIF orientation is applied, as it was for the task.

        Raises:
            MediaNotFoundError: the path names no file.
            InvalidMediaError: the image cannot be decoded.
            InvalidArgumentError: the image has another type or shape.
            ZoofleetError: the item failed; this is its error.
        """
        from zoofleet._values.pictures import annotate, open_upright

        outcome: Any = self.outcome if isinstance(self, Result) else self
        if isinstance(outcome, ZoofleetError):
            raise outcome
        return annotate(outcome, open_upright(image))

    def to_pandas(self) -> DataFrame:
        """Return a pandas DataFrame with a row per category or object, or for optical flow per pixel.

        Classifications and detections have `label`, `category` and `score`, and detections add `x0`, `y0`, `x1` and
        `y1`. If present, `embedding`, `track_id`, `crop_category`, `crop_score`, `crop_embedding`, `area`, `keypoints`
        and `keypoint_scores` follow. A segmentation has `label`, `category` and `pixels`, and a flow `x`, `y`, `dx` and
        `dy`. A `Result` adds `item`, `model` and `error`; a failed item is one row.

        Raises:
            FailedPreconditionError: pandas is not installed.
        """
        from zoofleet._values.tables import data_frame

        return data_frame(self)


@dataclass(frozen=True, slots=True, eq=False)
class Classification(_Viewable):
    """The best categories of an image or clip.

    Attributes:
        labels: int64 (top_k,), category indices, best first.
        scores: float32 (top_k,), their probabilities: a softmax, or sigmoids for multi-label custom weights.
        categories: their top_k names.
        embedding: float32 (D,), the input of the model's last layer. None unless the task has `embed`.
    """

    field: ClassVar = "classification"  # of the message Result

    labels: Int64
    scores: Float32
    categories: tuple[str, ...]
    embedding: Float32 | None = None

    def to_proto(self) -> vision_pb2.Classification:
        """Return the message of the same name."""
        return vision_pb2.Classification(
            labels=self.labels.tolist(),
            scores=self.scores.tolist(),
            categories=self.categories,
            embedding=None if self.embedding is None else self.embedding.tolist(),
        )

    @classmethod
    def from_proto(cls, proto: vision_pb2.Classification) -> Classification:
        """Make one from the message of the same name."""
        return cls(
            np.array(proto.labels, dtype=np.int64),
            np.array(proto.scores, dtype=np.float32),
            tuple(proto.categories),
            np.array(proto.embedding, dtype=np.float32) if proto.embedding else None,
        )


@dataclass(frozen=True, slots=True, eq=False)
class Segmentation(_Viewable):
    """A label for each pixel.

    Attributes:
        label_map: uint8 (H, W), category indices.
        categories: the names of all categories of the model, by index.
    """

    field: ClassVar = "segmentation"

    label_map: UInt8
    categories: tuple[str, ...]

    def to_proto(self) -> vision_pb2.Segmentation:
        """Return the message of the same name, with the label map as a palette PNG."""
        height, width = self.label_map.shape
        image = Image.fromarray(self.label_map)
        image.putpalette(voc_palette().tobytes())
        label_map = encode_png(image)
        return vision_pb2.Segmentation(width=width, height=height, label_map=label_map, categories=self.categories)

    @classmethod
    def from_proto(cls, proto: vision_pb2.Segmentation) -> Segmentation:
        """Make one from the message of the same name.

        Raises:
            DataLossError: the label map is no palette PNG of the stated size.
        """
        return cls(decode_png(proto.label_map, proto.width, proto.height, mode="P"), tuple(proto.categories))


@dataclass(frozen=True, slots=True, eq=False)
class Detections(_Viewable):
    """The objects found in an image, best first. Index it like an array: `found[found.scores > 0.9]`.

    Attributes:
        image_size: (H, W) of the original image.
        boxes: float32 (N, 4), x0, y0, x1, y1 in absolute pixels of the original image.
        scores: float32 (N,), 0 to 1.
        labels: int64 (N,), category indices.
        categories: N category names.
        rles: N masks as COCO's compressed run lengths. None if the model has no masks, or found no objects.
        keypoints: float32 (N, K, 3), x, y in absolute pixels and visibility. None if the model has no keypoints.
        keypoint_scores: float32 (N, K), logits. None if the model has no keypoints.
        keypoint_names: K names. Empty if the model has no keypoints.
        track_ids: int64 (N,), the track of each object in its video, from 1; 0 if it has none yet. None if
            nothing is tracked.
        counts: the events and totals of the task's lines and zones. None if it has none.
        crops: N results of the task's `crop_task`, one for each box. None without such a task.
        crop_model: the model of `crops`, with its weights resolved. Empty without such a task.
        reused: whether the frame skipped the model under `motion_gating`, so that the objects are an earlier frame's.
    """

    field: ClassVar = "detections"

    image_size: tuple[int, int]
    boxes: Float32
    scores: Float32
    labels: Int64
    categories: tuple[str, ...]
    rles: tuple[bytes, ...] | None = None
    keypoints: Float32 | None = None
    keypoint_scores: Float32 | None = None
    keypoint_names: tuple[str, ...] = ()
    track_ids: Int64 | None = None
    counts: Counts | None = None
    crops: tuple[Classification, ...] | None = None
    crop_model: str = ""
    reused: bool = False

    def __len__(self) -> int:
        return len(self.scores)

    def __getitem__(self, index: int | slice | Sequence[int] | Bool | Int64) -> Detections:
        """Return the objects that a boolean mask (N,), a slice or positions select: `found[found.scores > 0.9]`.

        Raises:
            IndexError: the mask has another shape, or a position is out of range.
        """
        positions = np.atleast_1d(np.arange(len(self))[index])
        if positions.ndim != 1:
            raise IndexError(f"the index selects the shape {positions.shape}; accepted: one dimension")
        changes: dict[str, Any] = {}
        for name in {each.name for each in fields(self)} - {"image_size", "keypoint_names"}:
            values = getattr(self, name)
            if isinstance(values, np.ndarray):
                changes[name] = values[positions]
            elif isinstance(values, tuple):
                changes[name] = tuple(values[position] for position in positions)
        return replace(self, **changes)

    @property
    def masks(self) -> Bool | None:
        """The masks as bool (N, H, W), decoded anew at each access. None if `rles` is None."""
        if self.rles is None:
            return None
        height, width = self.image_size
        masks = np.zeros((len(self.rles), height, width), dtype=np.bool_)
        for mask, counts in zip(masks, self.rles, strict=True):
            mask[:] = rle.decode(counts, height, width)
        return masks

    def to_proto(
        self, mask_encoding: vision_pb2.MaskEncoding.ValueType = vision_pb2.MASK_ENCODING_COCO_RLE
    ) -> vision_pb2.Detections:
        """Return the message of the same name, with the masks in the given encoding."""
        height, width = self.image_size
        proto = vision_pb2.Detections(
            width=width,
            height=height,
            boxes=self.boxes.ravel().tolist(),
            scores=self.scores.tolist(),
            labels=self.labels.tolist(),
            categories=self.categories,
            keypoint_names=self.keypoint_names,
            crops=[crop.to_proto() for crop in self.crops or ()],
            crop_model=self.crop_model,
            reused=self.reused,
        )
        for counts in self.rles or ():
            if mask_encoding == vision_pb2.MASK_ENCODING_PNG:
                proto.masks.add(png=encode_png(Image.fromarray(rle.decode(counts, height, width))))
            else:
                proto.masks.add(coco_rle=counts)
        if self.keypoints is not None and self.keypoint_scores is not None:
            proto.keypoints.extend(self.keypoints.ravel().tolist())
            proto.keypoint_scores.extend(self.keypoint_scores.ravel().tolist())
        if self.track_ids is not None:
            proto.track_ids.extend(self.track_ids.tolist())
        if self.counts is not None:
            proto.counts.CopyFrom(self.counts.to_proto())
        return proto

    @classmethod
    def from_proto(cls, proto: vision_pb2.Detections) -> Detections:
        """Make one from the message of the same name.

        Raises:
            DataLossError: the fields do not fit together, or a mask is no PNG of the image's size.
        """
        count, keypoint_count = len(proto.scores), len(proto.keypoint_names)
        lengths = (len(proto.boxes), len(proto.labels), len(proto.keypoints), len(proto.keypoint_scores))
        if lengths != (4 * count, count, 3 * keypoint_count * count, keypoint_count * count):
            raise DataLossError(f"{count} detections have boxes, labels, keypoints, scores of lengths {lengths}")
        has_masks = len(proto.masks) > 0
        if has_masks and len(proto.masks) != count:
            raise DataLossError(f"{count} detections have {len(proto.masks)} masks")
        if len(proto.track_ids) not in (0, count):
            raise DataLossError(f"{count} detections have {len(proto.track_ids)} tracks")
        if proto.crop_model and len(proto.crops) != count:
            raise DataLossError(f"{count} detections have {len(proto.crops)} crops")
        shape = (count, keypoint_count)
        keypoint_scores = np.array(proto.keypoint_scores, dtype=np.float32).reshape(shape)
        return cls(
            image_size=(proto.height, proto.width),
            boxes=np.array(proto.boxes, dtype=np.float32).reshape(count, 4),
            scores=np.array(proto.scores, dtype=np.float32),
            labels=np.array(proto.labels, dtype=np.int64),
            categories=tuple(proto.categories),
            rles=tuple(_mask_rle(m, proto.width, proto.height) for m in proto.masks) if has_masks else None,
            keypoints=np.array(proto.keypoints, dtype=np.float32).reshape(*shape, 3) if keypoint_count else None,
            keypoint_scores=keypoint_scores if keypoint_count else None,
            keypoint_names=tuple(proto.keypoint_names),
            track_ids=np.array(proto.track_ids, dtype=np.int64) if proto.track_ids else None,
            counts=Counts.from_proto(proto.counts) if proto.HasField("counts") else None,
            crops=tuple(map(Classification.from_proto, proto.crops)) if proto.crop_model else None,
            crop_model=proto.crop_model,
            reused=proto.reused,
        )


def _mask_rle(mask: vision_pb2.Mask, width: int, height: int) -> bytes:
    if mask.WhichOneof("encoding") == "png":
        return rle.encode(decode_png(mask.png, width, height, mode="1"))
    return mask.coco_rle


@dataclass(frozen=True, slots=True, eq=False)
class Flow(_Viewable):
    """The displacement of each pixel from the first image to the second.

    Attributes:
        flow: float32 (2, H, W), the horizontal, then the vertical displacement in pixels.
    """

    field: ClassVar = "flow"

    flow: Float32

    def to_proto(
        self, encoding: vision_pb2.FlowEncoding.ValueType = vision_pb2.FLOW_ENCODING_FLOAT16
    ) -> vision_pb2.Flow:
        """Return the message of the same name, in the given encoding. Values that it cannot hold are clipped."""
        _, height, width = self.flow.shape
        return vision_pb2.Flow(width=width, height=height, encoding=encoding, data=_FLOW_ENCODERS[encoding](self.flow))

    @classmethod
    def from_proto(cls, proto: vision_pb2.Flow) -> Flow:
        """Make one from the message of the same name.

        Raises:
            DataLossError: the data are not a flow of the stated size and encoding.
        """
        try:
            if proto.encoding == vision_pb2.FLOW_ENCODING_FLO:
                flow = flows.decode_flo(proto.data)
            elif proto.encoding == vision_pb2.FLOW_ENCODING_KITTI_PNG:
                flow = flows.decode_kitti_png(proto.data, proto.width, proto.height)
            elif proto.encoding == vision_pb2.FLOW_ENCODING_FLOAT16:
                flow = flows.decode_float16(proto.data, proto.width, proto.height)
            else:
                raise DataLossError(f"a flow in the encoding {proto.encoding}, which this version does not know")
        except InvalidMediaError as error:
            raise DataLossError(str(error)) from None
        if flow.shape != (2, proto.height, proto.width):
            raise DataLossError(f"a flow of shape {flow.shape} is not {proto.width} x {proto.height} pixels")
        return cls(flow)


_FLOW_ENCODERS: Final = {
    vision_pb2.FLOW_ENCODING_FLOAT16: flows.encode_float16,
    vision_pb2.FLOW_ENCODING_FLO: flows.encode_flo,
    vision_pb2.FLOW_ENCODING_KITTI_PNG: flows.encode_kitti_png,
}

Outcome: TypeAlias = Classification | Segmentation | Detections | Flow
"""What a model says of an item, by the kind of its task."""

_OUTCOMES: Final[dict[str, type[Outcome]]] = {
    cls.field: cls for cls in (Classification, Segmentation, Detections, Flow)
}


@dataclass(frozen=True, slots=True, eq=False)
class Result(_Viewable):
    """What a task gave for an item.

    Attributes:
        item_id: the item's id.
        model: the model that ran, with its weights resolved: `resnet50@IMAGENET1K_V2`.
        outcome: the result, or the error that stands in its place.
        duration: seconds from the item's arrival at the worker to its result. 0 if the item never got there.
        precision: what the model ran at: the name of a value of the enum `Precision`, such as `PRECISION_EXACT`.
        source: in a job, the item's location, such as its file's URI. Empty if unknown. Of a video, only the last
            frame's results have it.
        source_version: changes with the content at `source`. Empty if unknown.
        task_digest: a hash of the task's weights and options. With the source, it lets `skip_done` recognize a result.
        columns: the item's values of the job's pass-through columns, by name.
        model_name: the name of custom weights, such as `resnet18@parts`; `model` is then their digest. Otherwise empty.
        by_source: whether `item_id` is only a position or a path, so that `source` identifies the item across jobs.
    """

    item_id: str
    model: str
    outcome: Outcome | ZoofleetError
    duration: float = 0.0
    precision: str = "PRECISION_EXACT"
    source: str = ""
    source_version: str = ""
    task_digest: str = ""
    columns: Mapping[str, Any] = field(default_factory=dict)
    model_name: str = ""
    by_source: bool = False

    @property
    def error(self) -> ZoofleetError | None:
        """The error. None if the item succeeded."""
        return self.outcome if isinstance(self.outcome, ZoofleetError) else None

    @classmethod
    def from_proto(cls, proto: vision_pb2.Result) -> Result:
        """Make one from the message of the same name.

        Raises:
            DataLossError: the message carries no outcome, or a broken one.
            FailedPreconditionError: it is the result of a video's segment.
        """
        field = proto.WhichOneof("outcome")
        if field is None:
            raise DataLossError(f"the result of item {proto.item_id!r} has no outcome")
        if field == "segment":
            raise FailedPreconditionError(
                f"the result of item {proto.item_id!r} covers several frames; use read_video_results to read them in "
                "order"
            )
        outcome: Outcome | ZoofleetError
        outcome = from_status(proto.error) if field == "error" else _OUTCOMES[field].from_proto(getattr(proto, field))
        duration = proto.duration.ToNanoseconds() / 1e9
        precision = vision_pb2.Precision.Name(proto.precision)
        # The error of an item that was never queued has pass-through values, but no source.
        has_source = proto.HasField("source") and (
            proto.source.version or proto.task_digest or not proto.source.columns
        )
        is_inner_frame = proto.source.partial and field != "error"
        source = proto.source.name or (proto.item_id if has_source and not is_inner_frame else "")
        version, columns = proto.source.version, values_of(proto.source)
        identity = source, version, proto.task_digest, columns, proto.model_name, proto.source.by_source
        return cls(proto.item_id, proto.model, outcome, duration, precision, *identity)


def categories_of(labels: Int64, names: Sequence[str]) -> tuple[str, ...]:
    """Return the names of labels. A label without a name has its index as its name."""
    return tuple(names[i] if i < len(names) else str(i) for i in labels.tolist())
