"""Results as pandas DataFrames."""

from __future__ import annotations

from functools import singledispatch
from typing import TYPE_CHECKING, Any

import numpy as np

from zoofleet._media.rle import area
from zoofleet._values.results import Classification, Detections, Flow, Result, Segmentation, categories_of
from zoofleet.errors import FailedPreconditionError, ZoofleetError

if TYPE_CHECKING:
    from pandas import DataFrame

__all__ = ["data_frame"]


def data_frame(value: object) -> DataFrame:
    """Return a `Result` or an outcome as a table, as their `to_pandas` describes."""
    try:
        import pandas as pd
    except ModuleNotFoundError:
        raise FailedPreconditionError("pandas is not installed: run pip install pandas") from None
    return pd.DataFrame(_columns(value))


@singledispatch
def _columns(value: object) -> dict[str, Any]:
    """Return the columns by name. A single value stands for all rows."""
    raise TypeError(f"cannot convert a result of type {type(value).__name__} to a DataFrame")


@_columns.register
def _(result: Result) -> dict[str, Any]:
    names = {"item": result.item_id, "model": result.model}
    if result.model_name:
        names["model_name"] = result.model_name
    if isinstance(result.outcome, ZoofleetError):
        return names | {"error": [str(result.outcome)]}
    return names | _columns(result.outcome) | {"error": None}


@_columns.register
def _(outcome: Classification) -> dict[str, Any]:
    if outcome.embedding is not None and not outcome.categories:
        return {"embedding": [outcome.embedding]}
    columns = _ranked(outcome)
    if outcome.embedding is not None:
        columns["embedding"] = [outcome.embedding] * len(outcome.labels)
    return columns


@_columns.register
def _(outcome: Detections) -> dict[str, Any]:
    columns = _ranked(outcome) | dict(zip(("x0", "y0", "x1", "y1"), outcome.boxes.T, strict=True))
    if outcome.track_ids is not None:
        columns["track_id"] = outcome.track_ids
    if outcome.crops is not None:
        if all(crop.categories for crop in outcome.crops):  # a model may give only embeddings
            columns["crop_category"] = np.array([crop.categories[0] for crop in outcome.crops], np.str_)
            columns["crop_score"] = np.array([crop.scores[0] for crop in outcome.crops], np.float32)
        if embeddings := [crop.embedding for crop in outcome.crops if crop.embedding is not None]:
            columns["crop_embedding"] = embeddings
    if outcome.rles is not None:
        columns["area"] = np.array([area(rle) for rle in outcome.rles], np.int64)
    if outcome.keypoints is not None and outcome.keypoint_scores is not None:
        columns |= {"keypoints": list(outcome.keypoints), "keypoint_scores": list(outcome.keypoint_scores)}
    return columns


@_columns.register
def _(outcome: Segmentation) -> dict[str, Any]:
    found, counts = np.unique(outcome.label_map, return_counts=True)
    labels = found.astype(np.int64)
    return {"label": labels, "category": categories_of(labels, outcome.categories), "pixels": counts}


@_columns.register
def _(outcome: Flow) -> dict[str, Any]:
    y, x = np.indices(outcome.flow.shape[1:], np.int32).reshape(2, -1)
    dx, dy = outcome.flow.reshape(2, -1)
    return {"x": x, "y": y, "dx": dx, "dy": dy}


def _ranked(outcome: Classification | Detections) -> dict[str, Any]:
    return {"label": outcome.labels, "category": np.array(outcome.categories, np.str_), "score": outcome.scores}
