"""Builds tasks from the models and options on the command line."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import typer

from zoofleet._cli.options import PrecisionName
from zoofleet.errors import ZoofleetError

if TYPE_CHECKING:
    from zoofleet import Line, Task, VideoTask, Zone

_OPTION_USES: Final = {
    "top_k": "classification; none of the models is a classifier",
    "embed": "classification; none of the models is a classifier",
    "normalize": "classification; none of the models is a classifier",
    "score_threshold": "detection; none of the models is a detector",
    "max_detections": "detection; none of the models is a detector",
    "mask_encoding": "detection; none of the models is a detector",
    "categories": "detection; none of the models is a detector",
    "tile_size": "detection; none of the models is a detector",
    "tile_overlap": "detection; none of the models is a detector",
    "crop_task": "detection; none of the models is a detector",
    "crop_margin": "detection; none of the models is a detector",
    "flow_encoding": "optical flow; none of the models estimates it",
}

_FLAGS: Final = {"categories": "--category", "crop_task": "--crop-model"}
"""The flags that are not named as their options."""

_REQUIRED: Final = {"normalize": "embed", "tile_overlap": "tile_size", "crop_margin": "crop_task"}


def tasks_of(
    models: Sequence[str], precision: PrecisionName | None = None, *, crop_model: str | None = None, **options: Any
) -> list[Task]:
    """Return a task for each model, with those of the options that its kind of task has.

    Args:
        models: the models' names.
        precision: the precision of all tasks. None for the operator's choice.
        crop_model: the classifier that detectors run on their boxes. It takes the options of classification.
        options: options of any kind of task by name, such as `top_k`. None where the user has not given one.

    Raises:
        BadParameter: a model, weight set or category is unknown, or none of the models has an option that was given.
    """
    from zoofleet._catalog import ModelName
    from zoofleet._values.tasks import TASK_CLASSES, Precision, option_names
    from zoofleet._wire.kinds import kind_of, resolve

    wanted = Precision[precision.name] if precision else None
    given = {name: value for name, value in options.items() if value is not None}
    used: set[str] = set()

    def task_of(model: str) -> Task:
        cls = TASK_CLASSES[kind_of(ModelName.parse(model))]
        values = {name: given[name] for name in option_names(cls) if name in given}
        used.update(values)
        return cls(model, precision=wanted, **values)

    try:
        if crop_model is not None:
            given["crop_task"] = task_of(crop_model)
        tasks = [task_of(model) for model in models]
        for name in given:
            if name in _REQUIRED and _REQUIRED[name] not in given:
                raise typer.BadParameter(f"{_flag(name)} requires {_flag(_REQUIRED[name])}")
            if name not in used:
                raise typer.BadParameter(f"{_flag(name)} is for {_OPTION_USES[name]}")
        for task in tasks:
            resolve(task.to_proto())
    except ZoofleetError as error:
        raise typer.BadParameter(str(error)) from None
    return tasks


def _flag(option: str) -> str:
    return _FLAGS.get(option, f"--{option.replace('_', '-')}")


def in_videos(
    tasks: Sequence[Task],
    frame_step: int,
    frames_per_second: float | None,
    *,
    key_frames: bool,
    track: bool,
    lines: Sequence[str] | None = None,
    zones: Sequence[str] | None = None,
) -> list[VideoTask]:
    """Return tasks with what each does in a video, by the options of the same names.

    Raises:
        BadParameter: the options contradict each other, a line or zone is not valid, or there is nothing to track.
    """
    from zoofleet import Detect, Line, VideoTask, Zone
    from zoofleet._wire.regions import check_regions

    if (frame_step != 1) + (frames_per_second is not None) + key_frames > 1:
        raise typer.BadParameter("pass only one of --frame-step, --frames-per-second and --key-frames")
    if (track or lines or zones) and not any(isinstance(task, Detect) for task in tasks):
        option = "--line" if lines else "--zone" if zones else "--track"
        raise typer.BadParameter(f"{option} is for detection; none of the models is a detector")
    sampled = [
        VideoTask(task, frame_step=frame_step, frames_per_second=frames_per_second, key_frames=key_frames)
        for task in tasks
    ]
    try:
        parsed_lines, parsed_zones = list(map(Line.parse, lines or ())), list(map(Zone.parse, zones or ()))
        for place, each in enumerate(sampled):
            if isinstance(each.task, Detect):
                sampled[place] = replace(each, track=track, lines=parsed_lines, zones=parsed_zones)
                check_regions(sampled[place].to_proto())
    except (ZoofleetError, ValueError) as error:
        raise typer.BadParameter(str(error)) from None
    return sampled


def regions_of(tasks: Sequence[VideoTask]) -> list[Line | Zone]:
    """Return the lines and zones that `in_videos` has given to the detectors."""
    return next(([*task.lines, *task.zones] for task in tasks if task.track), [])
