"""The query of a request: the rows of the task option table, named like their command-line flags."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from zoofleet._catalog import ModelName
from zoofleet._values.tasks import ENUMS, TASK_CLASSES, Task
from zoofleet._wire.kinds import TaskKind, kind_of
from zoofleet._wire.names import check_pool
from zoofleet._wire.task_options import MODEL_NOUNS, PRECISION, TASK_OPTIONS, Option
from zoofleet.errors import InvalidArgumentError
from zoofleet.v1 import vision_pb2

__all__ = ["PARAMETERS", "parameter_name", "parse_query"]

_POOL: Final = Option("pool", (), str, "Run on a worker of this pool.")

_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}


def parameter_name(option: Option) -> str:
    """Return an option's name in a query, such as `crop_model` for `--crop-model`."""
    return option.flag.removeprefix("--").replace("-", "_")


PARAMETERS: Final = {parameter_name(option): option for option in (PRECISION, *TASK_OPTIONS, _POOL)}


def parse_query(model: str, query: Iterable[tuple[str, str]]) -> tuple[vision_pb2.Task, str]:
    """Return the task and the pool that a request asks for.

    Raises:
        InvalidArgumentError: a parameter is unknown, repeated or malformed, or would have no effect.
        NotFoundError: the catalog has no such model.
    """
    given: dict[Option, Any] = {}
    for name, text in query:
        if (option := PARAMETERS.get(name)) is None:
            raise InvalidArgumentError(f"unknown query parameter {name[:80]!r}; accepted: {', '.join(PARAMETERS)}")
        if option.type is list:
            given.setdefault(option, []).append(text)
        elif option in given:
            raise InvalidArgumentError(f"the query parameter {name} is repeated; accepted: one value")
        else:
            given[option] = _value(name, option, text)
    pool = check_pool(given.pop(_POOL, ""))
    kinds = [kind_of(ModelName.parse(model))]
    if (crop := PARAMETERS["crop_model"]) in given and kinds == [TaskKind.DETECT]:
        given[crop] = _task(given[crop], {option: value for option, value in given.items() if option is not crop})
        kinds.append(TaskKind.CLASSIFY)
    names = {option.name: parameter_name(option) for option in PARAMETERS.values()}
    for option in given:
        if not any(option.applies_to(kind.field) for kind in kinds):
            noun, actual = MODEL_NOUNS[option.kinds[0]], MODEL_NOUNS[kinds[0].field]
            raise InvalidArgumentError(f"{names[option.name]} is for {noun}, but {model} is {actual}")
        if option.requires and PARAMETERS[names[option.requires]] not in given:
            raise InvalidArgumentError(f"{names[option.name]} requires {names[option.requires]}")
    return _task(model, given).to_proto(), pool


def _task(model: str, given: Mapping[Option, Any]) -> Task:
    kind = kind_of(ModelName.parse(model))
    values = {option.name: value for option, value in given.items() if option.applies_to(kind.field)}
    return TASK_CLASSES[kind](model, **values)


def _value(name: str, option: Option, text: str) -> Any:
    if option.choices:
        if text in option.choices:
            return ENUMS[option.name][text.upper().replace("-", "_")]
        accepted = " or ".join(option.choices)
    elif option.type is bool:
        if text.lower() in _BOOLEANS:
            return _BOOLEANS[text.lower()]
        accepted = "true or false"
    elif option.type is int:
        if re.fullmatch("[0-9]{1,9}", text):  # what the field holds; `kinds.resolve` checks the range
            if int(text) == 0:  # which would count as unset there
                option.check(0)
            return int(text)
        accepted = "a positive integer of at most 9 digits"
    elif option.type is float:
        with suppress(ValueError):
            return float(text)
        accepted = "a number"
    else:
        return text
    raise InvalidArgumentError(f"{name} is {text[:80]!r}; accepted: {accepted}")
