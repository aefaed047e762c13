"""Weight sets as enums, built from the catalog's data.

For example, `ResNet50_Weights.IMAGENET1K_V2` is a member of an enum that `weights_enum` creates from the catalog. Its
value holds the file's URL, the preprocessing transforms and the accuracy metrics.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, EnumMeta
from typing import TYPE_CHECKING, Any, Final

import torch

from zoofleet import _catalog
from zoofleet.errors import InvalidArgumentError, UnknownWeightsError
from zoofleet.models import _hub, transforms

__all__ = ["Weights", "WeightsEnum", "weights_enum"]


WEIGHT_SETS: Final = "zoofleet.models._weight_sets"
"""The name of the private module from which builders import their weight enums, such as `ResNet50_Weights`.

A new enum has this name as its `__module__`. Registering its builder changes that to the builder's public module.
"""

_enums: dict[str, type[WeightsEnum]] = {}


@dataclass(frozen=True, eq=False)
class Weights:
    """One weight set: the value of a member of a `WeightsEnum`.

    Attributes:
        url: the file's URL, or its path if it ships with Zoofleet's repository. The hex digits before the extension are
            a prefix of the file's SHA-256.
        transforms: factory of the preprocessing module that converts images to the model's input.
        meta: `categories`, `num_params`, `min_size`, `recipe`, `_metrics`, `_ops` (GFLOPs), `_file_size` (MB) and so
            on. For quantized weights, `unquantized` is the float member that they were derived from.
    """

    url: str
    transforms: Callable[..., torch.nn.Module]
    meta: Mapping[str, Any] = field(repr=False)


class _WeightsMeta(EnumMeta):
    if TYPE_CHECKING:  # tells type checkers that every weight enum has a DEFAULT member

        @property
        def DEFAULT(cls) -> WeightsEnum: ...


class WeightsEnum(Enum, metaclass=_WeightsMeta):
    """Base of all weight enums; `DEFAULT` is an alias of the best member."""

    if TYPE_CHECKING:
        _value_: Weights

        @property
        def value(self) -> Weights:
            """The `Weights` record of this member: its URL, transforms and metadata."""

    @property
    def url(self) -> str:
        """The file's URL, or its path if it ships with Zoofleet's repository."""
        return self.value.url

    @property
    def transforms(self) -> Callable[..., torch.nn.Module]:
        """The preprocessing factory. `weights.transforms()(image)` returns the model's input, without a batch axis."""
        return self.value.transforms

    @property
    def meta(self) -> Mapping[str, Any]:
        """Categories, metrics and other facts; see `Weights.meta`."""
        return self.value.meta

    @classmethod
    def verify(cls, weights: WeightsEnum | str | None) -> WeightsEnum | None:
        """Convert a builder's `weights` argument to a member of this enum, or None.

        Args:
            weights: a member, its name (`"DEFAULT"`, `"IMAGENET1K_V1"`, `"ResNet50_Weights.IMAGENET1K_V1"`) or None.

        Raises:
            UnknownWeightsError: this class has no member of that name.
            InvalidArgumentError: `weights` is a member of another enum, or has an unsupported type.
        """
        if weights is None or isinstance(weights, cls):
            return weights
        if isinstance(weights, str):
            return cls.named(weights)
        raise InvalidArgumentError(
            f"weights must be a member of {cls.__name__}, the name of one, or None; got {weights!r}"
        )

    @classmethod
    def named(cls, name: str) -> WeightsEnum:
        """Return the member with the given name, which may be prefixed with the enum's name.

        Raises:
            UnknownWeightsError: this class has no such member.
        """
        member = cls.__members__.get(name.removeprefix(f"{cls.__name__}."))
        if member is None:
            names = ", ".join(cls.__members__)
            raise UnknownWeightsError(f"{cls.__name__} has no member {name[:80]!r}; it has {names}")
        return member

    def get_state_dict(self, progress: bool = True, check_hash: bool = True) -> dict[str, Any]:
        """Download the file unless it is in the cache, and read it onto the CPU.

        Args:
            progress: write a progress line to stderr while downloading.
            check_hash: compare the file with the SHA-256 prefix in its name.

        Raises:
            WeightsUnavailableError: neither the cache nor the URL, checkout or mirror has the file.
            InvalidWeightsError: the file is not the published one, or holds code.
        """
        return _hub.load_state_dict(self.url, progress=progress, check_hash=check_hash)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        # Pickle by name: `Weights` compares by identity, so an unpickled value would not match any member.
        return getattr, (type(self), self.name)

    def __repr__(self) -> str:
        return f"{type(self).__name__}.{self.name}"


def weights_enum(name: str) -> type[WeightsEnum]:
    """Return the weights enum with the given name, creating it from the catalog on first use.

    Builders import their enums from `zoofleet.models._weight_sets`, which calls this function.

    Raises:
        UnknownWeightsError: the catalog has no such enum; the message suggests similar names.
    """
    if name in _enums:
        return _enums[name]
    rows = [row for row in _catalog.all_weights() if row.enum == name]
    if not rows:
        known = {row.enum for row in _catalog.all_weights()}
        raise UnknownWeightsError(f"no weights are named {name[:80]!r}{hint(name, known)}")
    members = {row.member: _value(row) for row in rows}
    members["DEFAULT"] = next(members[row.member] for row in rows if row.default)
    made: type[WeightsEnum] = WeightsEnum(name, members, module=WEIGHT_SETS)  # type: ignore[call-arg,assignment]
    # If two threads create the same enum at once, `setdefault` gives both the one that was stored first.
    return _enums.setdefault(name, made)


def hint(name: str, known: Iterable[str]) -> str:
    """Return a "did you mean" suffix with the closest known names, or an empty string if none are close."""
    near = difflib.get_close_matches(name[:80], list(known), n=3)
    return f"; did you mean {', '.join(near)}?" if near else ""


def _value(row: _catalog.WeightsInfo) -> Weights:
    meta = dict(row.meta)
    if "categories" in meta:
        meta["categories"] = list(_catalog.category_lists()[meta["categories"]])
    if "unquantized" in meta:
        enum, _, member = meta["unquantized"].partition(".")
        meta["unquantized"] = weights_enum(enum)[member]
    return Weights(row.url, transforms.preset(row.transforms), meta)
