"""Results as plain records, which are written as JSON, and the files that belong to them.

`_fields` and `attachment_of` have an implementation for each kind of outcome.
"""

from __future__ import annotations

import re
from dataclasses import asdict
from datetime import datetime
from functools import lru_cache, singledispatch
from typing import Any, Final

import numpy as np

from zoofleet._media.flows import encode_flo
from zoofleet._media.rle import area
from zoofleet._values.columns import json_value
from zoofleet._values.results import Classification, Detections, Flow, Outcome, Result, Segmentation
from zoofleet._values.stream_records import StreamRecord
from zoofleet._values.video import FrameResults
from zoofleet.errors import ZoofleetError

RESERVED_KEYS: Final = frozenset(
    "item model model_name error source source_version task_digest by_source task duration labels categories scores "  # noqa: SIM905
    "embedding image_size boxes masks areas keypoints keypoint_scores keypoint_names crop_model crop_labels "
    "crop_categories crop_scores crop_embeddings track_ids events lines zones pixels label_map mean_speed flow video "
    "frame pts ticks key_frame results files annotated annotation_error manifest image_id "
    "reused _key _job _job_time _manifest".split()
)
"""The keys that Zoofleet gives the records of jobs, in any format."""


def record_of(result: Result, *, arrays: bool = False) -> dict[str, Any]:
    """Return a result as JSON has it, without its label map or flow field, which become files.

    Boxes are x0, y0, x1, y1 in pixels. A mask is `{"size": [H, W], "counts": …}`, which pycocotools reads.
    With `arrays`, for columnar formats, embeddings stay float32 arrays and pass-through values keep their types.
    """
    record: dict[str, Any] = {"item": result.item_id, "model": result.model}
    if result.model_name:
        record["model_name"] = result.model_name
    outcome = result.outcome
    if isinstance(outcome, ZoofleetError):
        record["error"] = {"type": type(outcome).__name__, "message": str(outcome)}
    # `entries_of` relies on the order of the keys up to `task`.
    for key in ("by_source", "source", "source_version", "task_digest"):
        if value := getattr(result, key):
            record[key] = value
    if not isinstance(outcome, ZoofleetError):
        fields = _fields(outcome)
        if not arrays:
            vectors = (key for key in ("embedding", "crop_embeddings") if key in fields)
            fields |= {key: _lossless(np.asarray(fields[key])) for key in vectors}
        record |= {"task": fields.pop("task"), "duration": round(result.duration, 4)} | fields
    if result.columns:
        values = result.columns.values()
        record |= zip(column_keys(tuple(result.columns)), values if arrays else map(json_value, values), strict=True)
    return record


@lru_cache(64)
def column_keys(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the keys of pass-through columns: their names, with `input_` before one that is taken.

    Case is ignored, as in SQL.
    """
    keys: list[str] = []
    taken, wanted = set(RESERVED_KEYS), {name.lower() for name in names}
    for name in names:
        key = name
        while key.lower() in taken or (key != name and key.lower() in wanted):
            key = f"input_{key}"
        taken.add(key.lower())
        keys.append(key)
    return tuple(keys)


def frame_rows(frame: FrameResults, *, arrays: bool = False) -> list[dict[str, Any]]:
    """Return a flat record for each result of a frame, as a job's output has them."""
    row = {"video": frame.video} | _position(frame) | {"ticks": frame.ticks, "key_frame": frame.key_frame}
    if frame.time is not None:
        row["time"] = frame.time if arrays else rfc3339(frame.time)
    return [row | record for record in _results(frame, arrays=arrays)]


def frame_record(frame: FrameResults, *, named: bool = False) -> dict[str, Any]:
    """Return one record with all results of a frame, as the command line writes it. `named` adds the video's name."""
    record = ({"video": frame.video} if named else {}) | _position(frame) | {"results": _results(frame)}
    if frame.latency is not None:
        record |= {"latency": round(frame.latency, 3), "dropped": frame.dropped_frame_count}
    if frame.time is not None:
        record["time"] = rfc3339(frame.time)
    if frame.gap_seconds:
        record["gap_seconds"] = round(frame.gap_seconds, 3)
    return record


def stream_rows(record: StreamRecord) -> list[dict[str, Any]]:
    """Return a row for each result of a camera's frame, or else one row. Only the first counts dropped frames."""
    row: dict[str, Any] = {"stream": record.stream, "time": record.time}
    if (outage := record.outage) is not None:
        fields = {"cause": outage.cause.name.lower(), "start": outage.start_time, "end": outage.end_time}
        if record.exits:
            row["events"] = tuple(map(asdict, record.exits))
        return [row | {"outage": fields | {"error": None if outage.error is None else str(outage.error)}}]
    if (frame := record.frame) is None:
        return [row | {"expired": record.expired_count}]
    row |= _position(frame) | {"latency": round(frame.latency or 0, 3)}
    rows = [row | {"dropped": 0} | result for result in _results(frame)] or [row]
    rows[0]["dropped"] = frame.dropped_frame_count
    return rows


def _position(frame: FrameResults) -> dict[str, Any]:
    return {"frame": frame.frame_index, "pts": round(frame.pts, 6)}


def _results(frame: FrameResults, *, arrays: bool = False) -> list[dict[str, Any]]:
    records = [record_of(result, arrays=arrays) for result in frame.results]
    for record in records:
        del record["item"]
    return records


def rfc3339(time: datetime) -> str:
    """Return a UTC time as text of a fixed width."""
    return f"{time:%Y-%m-%dT%H:%M:%S.%f}Z"


@singledispatch
def _fields(outcome: Outcome) -> dict[str, Any]:
    """Return the fields that an outcome adds to its record."""
    raise TypeError(f"cannot convert a result of type {type(outcome).__name__} to JSON")


@_fields.register
def _(outcome: Classification) -> dict[str, Any]:
    fields = {"task": "classify"} | _labelled(outcome)
    if outcome.embedding is not None:
        fields["embedding"] = outcome.embedding
    return fields


@_fields.register
def _(outcome: Detections) -> dict[str, Any]:
    fields = {"task": "detect", "image_size": outcome.image_size, "boxes": _rounded(outcome.boxes, 2)}
    fields |= _labelled(outcome)
    if outcome.rles is not None:
        masks = [{"size": outcome.image_size, "counts": rle.decode("ascii")} for rle in outcome.rles]
        fields |= {"masks": masks, "areas": [area(rle) for rle in outcome.rles]}
    if outcome.keypoints is not None and outcome.keypoint_scores is not None:
        fields["keypoints"] = _rounded(outcome.keypoints, 2)
        fields["keypoint_scores"] = _rounded(outcome.keypoint_scores, 4)
        fields["keypoint_names"] = outcome.keypoint_names
    if outcome.crops is not None:
        crops = [_labelled(crop) for crop in outcome.crops]
        fields["crop_model"] = outcome.crop_model
        fields |= {f"crop_{name}": [crop[name] for crop in crops] for name in ("labels", "categories", "scores")}
        if embeddings := [crop.embedding for crop in outcome.crops if crop.embedding is not None]:
            fields["crop_embeddings"] = embeddings
    if outcome.track_ids is not None:
        fields["track_ids"] = outcome.track_ids.tolist()
    if outcome.counts is not None:
        fields |= asdict(outcome.counts)
        for event in fields["events"]:
            if event["picture"] is None:  # only cameras have pictures
                del event["picture"]
    if outcome.reused:
        fields["reused"] = True
    return fields


@_fields.register
def _(outcome: Segmentation) -> dict[str, Any]:
    labels, counts = np.unique(outcome.label_map, return_counts=True)
    names = [outcome.categories[i] if i < len(outcome.categories) else str(i) for i in labels.tolist()]
    pixels = dict(zip(names, counts.tolist(), strict=True))
    return {"task": "segment", "image_size": outcome.label_map.shape, "pixels": pixels}


@_fields.register
def _(outcome: Flow) -> dict[str, Any]:
    speed = np.hypot(*outcome.flow)
    return {
        "task": "estimate_flow",
        "image_size": outcome.flow.shape[1:],
        "mean_speed": round(float(speed.mean()), 4),
    }


def _labelled(outcome: Classification | Detections) -> dict[str, Any]:
    return {
        "labels": outcome.labels.tolist(),
        "categories": outcome.categories,
        "scores": _rounded(outcome.scores, 6),
    }


def _lossless(array: np.ndarray[Any, np.dtype[np.float32]]) -> Any:
    """Return numbers with the 9 significant digits that identify a float32, not the 17 of its double."""
    values = np.nan_to_num(array).astype(np.float64)
    scale = 10.0 ** (8 - np.floor(np.log10(np.abs(values), out=np.zeros_like(values), where=values != 0)))
    return (np.rint(values * scale) / scale).tolist()


def _rounded(array: np.ndarray[Any, np.dtype[np.float32]], digits: int) -> Any:
    # JSON has no NaN and no infinity.
    return np.nan_to_num(array.astype(np.float64).round(digits), nan=0.0, posinf=1e30, neginf=-1e30).tolist()


@singledispatch
def attachment_of(outcome: Outcome | ZoofleetError) -> tuple[str, str, bytes] | None:
    """Return the file that belongs to an outcome: its key in the record, its path with NAME, and its bytes."""
    return None


@attachment_of.register
def _(outcome: Segmentation) -> tuple[str, str, bytes] | None:
    return "label_map", "label_maps/NAME.png", outcome.to_proto().label_map


@attachment_of.register
def _(outcome: Flow) -> tuple[str, str, bytes] | None:
    return "flow", "flows/NAME.flo", encode_flo(outcome.flow)


def harmless_name(item_id: str, *, ascii_only: bool = True) -> str:
    """Return an item's id, which may have any characters, as 1 to 100 bytes of letters, digits, '_', '.' and '-'.

    Several items may share one.

    Args:
        item_id: the id.
        ascii_only: whether to replace the letters of other scripts too.
    """
    stem = re.sub(r"\.\w{1,5}$", "", item_id)
    name = re.sub(r"[^\w.-]+", "_", stem, flags=re.ASCII if ascii_only else re.UNICODE).strip("._")
    return name.encode()[-100:].decode(errors="ignore") or "item"
