"""Supports the legacy ways of calling builders: positional arguments and `pretrained=True`.

Code written for torchvision 0.12 and older calls builders this way. Such calls still work, but emit a UserWarning that
shows the replacement.
"""

from __future__ import annotations

import re
import warnings
from typing import Any

from zoofleet.errors import InvalidArgumentError
from zoofleet.models._weights import WeightsEnum

__all__ = ["by_name", "resolve"]

# Matches each builder's original weight set, which is the one that `pretrained=True` selects.
_FIRST_PUBLISHED = re.compile(r"(IMAGENET1K|COCO|COCO_WITH_VOC_LABELS|KINETICS400)(_FBGEMM|_QNNPACK)?_V1")


def by_name(function: str, parameters: list[str], args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Convert positional arguments to keyword arguments, and emit a UserWarning that shows the updated call.

    Call this directly from the function that the user called, so that the warning points at the user's code.

    Args:
        function: the called function's name, for messages.
        parameters: the function's parameter names, in positional order.
        args: the positional arguments.
        kwargs: the keyword arguments.

    Returns:
        The values of `args`, keyed by parameter name.

    Raises:
        InvalidArgumentError: there are more arguments than parameters, or one was passed by name too.
    """
    if not args:
        return {}
    named = dict(zip(parameters, args, strict=False))
    clash = sorted(named.keys() & kwargs.keys())
    if len(args) > len(named) or clash:
        raise InvalidArgumentError(
            f"{function} got {len(args)} positional arguments"
            + (f" and {', '.join(clash)} by name too" if clash else "")
            + f"; its parameters are {', '.join(parameters)}"
        )
    # Do not warn here about a call such as `resnet50(True)`. Its only argument is the deprecated `pretrained` flag, for
    # which `resolve` emits a more specific warning.
    if not isinstance(args[0], bool) or len(args) > 1:
        shown = ", ".join(f"{k}=..." for k in named)
        warnings.warn(f"positional arguments of {function} are deprecated; call {function}({shown})", stacklevel=3)
    return named


def resolve(kwargs: dict[str, Any], param: str, old: str, enum: type[WeightsEnum]) -> None:
    """Normalize a builder's weights argument in `kwargs`, in place, to an enum member or None.

    Call this directly from the function that the user called, so that the warning points at the user's code.

    Args:
        kwargs: the builder's arguments. If they specify no weights, they are left unchanged.
        param: the parameter that takes weights: `weights` or `weights_backbone`.
        old: the deprecated boolean parameter: `pretrained` or `pretrained_backbone`.
        enum: the enum of the builder's valid weights.

    Raises:
        InvalidArgumentError: both `param` and `old` were given, `old` is not a boolean, or the weights belong to
            another model.
        UnknownWeightsError: the enum has no member of that name.
    """
    if old in kwargs or isinstance(kwargs.get(param), bool):
        if old in kwargs and param in kwargs:
            raise InvalidArgumentError(f"{param!r} replaces the deprecated {old!r}; give only one of them")
        pretrained = kwargs.pop(old) if old in kwargs else kwargs.pop(param)
        if not isinstance(pretrained, bool):
            raise InvalidArgumentError(f"{old!r} is deprecated and takes True or False, got {pretrained!r}")
        kwargs[param] = _first_published(enum) if pretrained else None
        instead = f"{param}={kwargs[param]!r}"
        newest = f", or {param}={enum.__name__}.DEFAULT for the best weights" if pretrained else ""
        warnings.warn(
            f"the parameter {old!r} is deprecated, use {param!r}: {old}={pretrained} is {instead}{newest}",
            UserWarning,
            stacklevel=3,
        )
    if param in kwargs:
        kwargs[param] = enum.verify(kwargs[param])


def _first_published(enum: type[WeightsEnum]) -> WeightsEnum:
    return next((w for w in enum if _FIRST_PUBLISHED.fullmatch(w.name)), enum.DEFAULT)
