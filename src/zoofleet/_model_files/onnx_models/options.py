"""Tells the user which options of `models add` were assumed for an ONNX model, and which are still needed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from zoofleet._catalog import ModelName
from zoofleet._catalog.onnx_recipe import CONVENTIONS, WITHOUT_CLASSES, YOLO_CONVENTIONS, numbered
from zoofleet._model_files.onnx_models.description import Description
from zoofleet._model_files.onnx_models.graph import Graph, shown
from zoofleet.errors import InvalidArgumentError

__all__ = ["assumptions", "check_complete"]

_QUESTIONS: Final = {
    "outputs": ("LAYOUT", ""),
    "output_names": ("NAME", ""),
    "keypoint_shape": ("SHAPE", "the number of keypoints and of values per keypoint, such as 17,3"),
    "resize_mode": ("MODE", "squash, center-crop, shorter-side, letterbox, top-left or nearest-scale"),
    "interpolation": ("FILTER", "bilinear, bicubic, bilinear-opencv, nearest or lanczos"),
    "mean": ("MEAN", "0.485,0.456,0.406 if training used ImageNet's normalization, or 0 if it used none"),
    "std": ("STD", "0.229,0.224,0.225 for ImageNet's, 1 for pixels from 0 to 1, or 0.00392157 for 0 to 255"),
    "input_size": ("PIXELS", "the size of the images in training"),
    "categories": ("FILE", "a file with one class name per line, or coco"),
}
"""The placeholder and the explanation for each option that may be needed, in the order in which they are listed."""


def assumptions(found: Description) -> tuple[str, ...]:
    """Return a note that lists the assumed settings as options, or no note if nothing was assumed."""
    values = {
        "outputs": found.recipe.outputs,
        "keypoint_shape": found.recipe.keypoint_shape,
        **found.preprocessing.given(),
    }
    options = [_option(name, values[name]) for name in (*_QUESTIONS, "bgr") if name in values and name in found.assumed]
    if "categories" in found.assumed:
        names = found.labels.names
        options.append("with numbered classes" if names == numbered(len(names)) else "--categories coco")
    return (f"the graph looks like {found.family}; assumed {' '.join(options)}",) if options else ()


def check_complete(model: ModelName, graph: Graph, found: Description, command: str) -> None:
    """Raise one InvalidArgumentError for all the options that a model still needs. Its notes have the command.

    Args:
        model: the name under which to add the model.
        graph: its graph.
        found: its settings, from its files and the user.
        command: the command to extend with these options. Empty if the user has already given other options.
    """
    if not (missing := _missing(model, graph, found)):
        return
    reasons = [*dict.fromkeys(found.doubts[name] for name in missing if name in found.doubts)] or found.notes
    reason = "; ".join(reasons) or "the file has no metadata from Ultralytics, and no JSON files describe it"
    choices: Mapping[str, str] = {
        "outputs": f"one of {', '.join(CONVENTIONS[model.info.task])}",
        "output_names": "the output to read, usually the first",
    }
    options = " ".join(_option(name, _QUESTIONS[name][0]) for name in missing)
    if found.proof and "resize_mode" in missing:  # the inputs will differ from the library's
        options += " --no-verify"
    lines = [
        *(f"{note[0].upper()}{note[1:]}." for note in assumptions(found)),
        f"Run this, and then use {model} as the model:" if command else "Add these to your other options:",
        f"  {command} {options}" if command else f"  {options}",
        *(f"{_QUESTIONS[name][0]} is {choices.get(name) or _QUESTIONS[name][1]}." for name in missing),
    ]
    if model.info.task == "classification" and "resize_mode" in missing:
        lines.append(
            "If training used them, add --resize-size (the side before a crop, such as 256) and --interpolation "
            "bicubic. To name the classes, add --categories with a file, or with imagenet."
        )
    if model.info.task != "tensors" and ("outputs" in missing or "outputs" in found.assumed):
        lines.append("For another kind of model, use onnx_classifier, onnx_detector, onnx_segmenter or onnx_tensors.")
    error = InvalidArgumentError(
        f"cannot infer how to run this model ({reason}); give {', '.join(map(_option, missing))}. Its input is "
        f"{shown(graph.input_shape)}, and its outputs are {graph.listing}",
        missing[0],
    )
    for line in lines:
        error.add_note(line)
    raise error


def _missing(model: ModelName, graph: Graph, found: Description) -> list[str]:
    outputs = found.recipe.outputs
    known = {*found.preprocessing.given(), *["outputs"] * bool(outputs)}
    known |= {"keypoint_shape"} if found.recipe.keypoint_shape else set()
    known |= {"categories"} if found.labels.names or outputs in WITHOUT_CLASSES else set()
    needed = {"outputs", "resize_mode", *found.doubts}
    needed |= {"categories"} if outputs in YOLO_CONVENTIONS else {"mean", "std"}
    needed |= {"categories"} if not outputs and model.info.task == "detection" else set()  # most layouts need them
    needed |= {"input_size"} if None in graph.input_shape[2:] else set()
    if outputs == "label-map" and not found.recipe.output_names:
        maps = [name.lower() for name, shape in graph.outputs.items() if len(shape) == 4]
        # Among several maps, a worker chooses the one that is named after logits.
        needed |= {"output_names"} if len(maps) > 1 and sum("logit" in name for name in maps) != 1 else set()
    return [name for name in _QUESTIONS if name in needed - known]


def _option(name: str, value: object = True) -> str:
    flag = f"--{name.replace('_', '-')}"
    if isinstance(value, tuple):
        value = ",".join(f"{each:.6g}" for each in value)
    return flag if value is True else f"{flag} {value}"
