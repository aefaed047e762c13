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
    "flow_encoding": "optical flow; none of the models estimates it",
}


def tasks_of(models: Sequence[str], precision: PrecisionName | None = None, **options: Any) -> list[Task]:
    """Return a task for each model, with those of the options that its kind of task has.

    Args:
        models: the models' names.
        precision: the precision of all tasks. None for the operator's choice.
        options: options of any kind of task by name, such as `top_k`. None where the user has not given one.

    Raises:
        BadParameter: there is no such model or weight set, or none of the models has an option that was given.
    """
    from zoofleet._catalog import ModelName
    from zoofleet._values.tasks import TASK_CLASSES, Precision, option_names
    from zoofleet._wire.kinds import kind_of

    wanted = Precision[precision.name] if precision else None
    given = {name: value for name, value in options.items() if value is not None}
    if "normalize" in given and "embed" not in given:
        raise typer.BadParameter("--normalize requires --embed")
    tasks: list[Task] = []
    for model in models:
        try:
            cls = TASK_CLASSES[kind_of(ModelName.parse(model))]
        except ZoofleetError as error:
            raise typer.BadParameter(str(error)) from None
        values = {name: given[name] for name in option_names(cls) if name in given}
        tasks.append(cls(model, precision=wanted, **values))
    for name in given:
        if not any(name in option_names(type(task)) for task in tasks):
            raise typer.BadParameter(f"--{name.replace('_', '-')} is for {_OPTION_USES[name]}")
    return tasks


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
