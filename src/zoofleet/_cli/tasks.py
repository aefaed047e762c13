"""Gives commands the flags of task options, and builds tasks from their values."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeVar

import typer

from zoofleet._cli.console import warn
from zoofleet._cli.options import complete_model
from zoofleet._cli.settings import with_options
from zoofleet._kinds import KINDS
from zoofleet._wire import task_options
from zoofleet._wire.task_options import FRAME_RULES, OPTIONS, PRECISION, TASK_OPTIONS, VIDEO_OPTIONS, Option
from zoofleet.errors import ZoofleetError

if TYPE_CHECKING:
    from zoofleet import Line, Task, VideoTask, Zone

_F = TypeVar("_F", bound=Callable[..., None])


def takes_task_options(options: Iterable[Option], *, shows_defaults: bool = True) -> Callable[[_F], _F]:
    """Return a decorator that replaces a command's `**options` by `--precision` and a flag for each option."""
    flags = {option.name: _annotation(option, shows_defaults) for option in (PRECISION, *options)}
    return lambda command: with_options(command, after=flags)


def _annotation(option: Option, shows_default: bool) -> Any:
    notes = [option.help]
    notes += [f"Default: {option.default}."] if shows_default and option.default is not None else []
    notes += [f"Requires {OPTIONS[option.requires].flag}."] if option.requires else []
    notes += ["Repeatable."] if option.type is list else []
    low, high = option.limits or (None, None)
    flag = typer.Option(
        option.flag,
        help=" ".join(notes),
        min=low,
        max=high and high * (task_options.TILED_DETECTIONS if option.name == "max_detections" else 1),
        metavar=option.metavar,
        autocompletion=complete_model if option.name == "crop_task" else None,
        rich_help_panel="Video" if option in VIDEO_OPTIONS else KINDS[option.kinds[0]].panel if option.kinds else None,
    )
    kind: Any = Literal[option.choices] if option.choices else list[str] if option.type is list else option.type
    return Annotated[kind | None, flag]


def given_of(values: Mapping[str, Any], options: Iterable[Option]) -> dict[str, Any]:
    """Return the values that the user has given for some options."""
    return {each.name: values[each.name] for each in options if values.get(each.name) not in (None, [])}


def tasks_of(models: Sequence[str], values: Mapping[str, Any]) -> list[Task]:
    """Return a task for each model, with those of a command's `**options` that its kind has.

    Raises:
        BadParameter: a model, weight set or category is unknown, or an option would have no effect.
    """
    from zoofleet._catalog import ModelName
    from zoofleet._values.tasks import ENUMS, TASK_CLASSES
    from zoofleet._wire.kinds import kind_of, resolve

    given = given_of(values, (PRECISION, *TASK_OPTIONS))
    given |= {name: ENUMS[name][given[name].upper().replace("-", "_")] for name in given.keys() & ENUMS.keys()}

    def task_of(model: str) -> Task:
        kind = kind_of(ModelName.parse(model))
        return TASK_CLASSES[kind](model, **_for_kind(given, kind.field))

    try:
        if "crop_task" in given:
            given["crop_task"] = task_of(given.pop("crop_task"))
        tasks = [task_of(model) for model in models]
        _check_effect(given, [*map(_kind, tasks), *(["classify"] if "crop_task" in given else [])])
        for task in tasks:
            resolve(task.to_proto())
    except ZoofleetError as error:
        raise typer.BadParameter(str(error)) from None
    if "mask_encoding" in given and not any(ModelName.parse(model).builder.startswith("maskrcnn") for model in models):
        warn("--mask-encoding has no effect: none of the models returns instance masks")
    return tasks


def in_videos(tasks: Sequence[Task], values: Mapping[str, Any]) -> list[VideoTask]:
    """Return tasks with what each does in a video, from a command's `**options`.

    Raises:
        BadParameter: the options contradict each other or would have no effect, or a line or zone is invalid.
    """
    from zoofleet import Line, VideoTask, Zone
    from zoofleet._wire.regions import check_regions

    given = given_of(values, VIDEO_OPTIONS)
    if given.get("frame_step") == 1:
        del given["frame_step"]
    if len(given_of(given, FRAME_RULES)) > 1:
        raise typer.BadParameter("pass only one of --frame-step, --frames-per-second and --key-frames")
    _check_effect(given, list(map(_kind, tasks)))
    try:
        given["lines"] = [Line.parse(text) for text in given.get("lines", ())]
        given["zones"] = [Zone.parse(text) for text in given.get("zones", ())]
        given["ignored_regions"] = [Zone.parse(text) for text in given.get("ignored_regions", ())]
        sampled = [VideoTask(task, **_for_kind(given, _kind(task))) for task in tasks]
        for task in sampled:
            check_regions(task.to_proto())
    except (ZoofleetError, ValueError) as error:
        raise typer.BadParameter(str(error)) from None
    return sampled


def _kind(task: Task) -> str:
    return task.kind.field if task.kind else ""


def _for_kind(given: Mapping[str, Any], kind: str) -> dict[str, Any]:
    return {name: value for name, value in given.items() if OPTIONS[name].applies_to(kind)}


def _check_effect(given: Mapping[str, Any], kinds: Sequence[str]) -> None:
    """Raise BadParameter if an option lacks its prerequisite, or applies to none of these kinds of task."""
    for option in map(OPTIONS.__getitem__, given):
        if option.requires and option.requires not in given:
            raise typer.BadParameter(f"{option.flag} requires {OPTIONS[option.requires].flag}")
        if not any(map(option.applies_to, kinds)):
            purpose, noun = KINDS[option.kinds[0]].purpose, task_options.MODEL_NOUNS[option.kinds[0]]
            raise typer.BadParameter(f"{option.flag} is for {purpose}; none of the models is {noun}")


def regions_of(tasks: Sequence[VideoTask]) -> list[Line | Zone]:
    """Return the lines and zones that `in_videos` has given to the detectors."""
    return next(([*task.lines, *task.zones] for task in tasks if task.track), [])
