"""Reads the metadata that Ultralytics writes into its ONNX files. The values are Python literals."""

from __future__ import annotations

import ast
import re
import warnings
from dataclasses import replace
from typing import Any

from zoofleet._catalog.custom import Preprocessing
from zoofleet._catalog.onnx_recipe import OnnxRecipe
from zoofleet._client.label_files import Labels, read_labels
from zoofleet._client.onnx_models.description import Description
from zoofleet._client.onnx_models.graph import Graph
from zoofleet.errors import InvalidArgumentError, InvalidWeightsError

__all__ = ["from_ultralytics", "is_ultralytics"]


def is_ultralytics(graph: Graph) -> bool:
    """Return whether a file has Ultralytics' metadata."""
    return {"task", "imgsz", "stride"} <= graph.metadata.keys()


def from_ultralytics(graph: Graph) -> Description:
    """Describe an export as Ultralytics' `predict` runs it.

    Raises:
        InvalidWeightsError: its task or its head is not supported.
    """
    task = graph.metadata["task"]
    _check_supported(graph, task)
    height, width = _literal(graph, "imgsz")
    preprocessing = Preprocessing(
        input_size=height,
        input_width=None if width == height else width,
        mean=(0.0,),
        std=(1.0,),
        grayscale=graph.input_shape[1:2] == (1,),
    )
    doubts = {}
    if task == "classify":
        recipe = OnnxRecipe("probabilities")
        preprocessing = replace(preprocessing, resize_mode="center-crop" if width == height else "squash")
    else:
        recipe = OnnxRecipe(_convention(graph), keypoint_shape=tuple(_literal(graph, "kpt_shape") or ()))
        stride = int(graph.metadata["stride"]) if None in graph.input_shape[2:] else None
        preprocessing = replace(preprocessing, resize_mode="letterbox", interpolation="bilinear-opencv", stride=stride)
        if not recipe.outputs:
            doubts["outputs"] = "the metadata does not say whether the rows are final detections (yolo-final)"
    try:
        labels = read_labels({"names": _literal(graph, "names")})
    except (InvalidArgumentError, ValueError):
        labels, doubts["categories"] = Labels(), "the metadata has no readable class names"
    by_class = {tuple(map(str, names)) for names in (_literal(graph, "kpt_names") or {}).values()}
    labels = replace(labels, keypoint_names=by_class.pop() if len(by_class) == 1 else ())
    return Description(recipe, preprocessing, labels, doubts=doubts, notes=("read Ultralytics' metadata",))


def _check_supported(graph: Graph, task: str) -> None:
    head = graph.metadata.get("head") or graph.metadata.get("description", "").partition(" model")[0]
    if re.search("rt-?detr", head, re.IGNORECASE):
        what = "Ultralytics' RT-DETR, whose boxes have a layout of their own"
    elif task == "obb":
        what = "a model of rotated boxes (obb)"
    elif task not in ("detect", "segment", "pose", "classify"):
        what = f"a model for Ultralytics' task {task!r:.40}"
    else:
        return
    raise InvalidWeightsError(f"this is {what}; accepted from Ultralytics: YOLO's detect, segment, pose and classify")


def _convention(graph: Graph) -> str:
    """Return `yolo` or `yolo-final`, or nothing for rows that older exporters did not explain."""
    if _literal(graph, "end2end") or (_literal(graph, "args") or {}).get("nms"):
        return "yolo-final"
    return "" if next(iter(graph.outputs.values()))[-1:] == (6,) else "yolo"


def _literal(graph: Graph, key: str) -> Any:
    try:
        with warnings.catch_warnings(action="ignore"):  # invalid escape sequences
            return ast.literal_eval(graph.metadata.get(key, "None"))
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        raise ValueError(f"{key} is {graph.metadata[key]!r:.80}") from None
