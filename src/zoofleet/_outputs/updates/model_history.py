"""Decides which of an output's results are from a model's file, or from its earlier versions.

Usually the location in the model's name decides. But files move, machines share paths, and short names have no
location. A job then writes under the name that the output already uses, or under a new one, so that everything else
only compares names. docs/updates.md states the rules for users.

Results under a short name stay if their version is known at another path, if two of a job's files could replace them,
or if only the classes match and the model is from the Hub.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from zoofleet._catalog.file_names import FileName

_PLACEHOLDER: Final = re.compile(r"(?i)(class|label)?_?\d+|_*background_*|n/a")


@dataclass(frozen=True, slots=True)
class Naming:
    """The name of a model's results in an output, and a warning for the user; empty for none."""

    name: FileName
    warning: str = ""


def located(models: Iterable[str]) -> list[FileName]:
    """Return those of some models' names that have a location."""
    return [name for name in map(FileName.parse, dict.fromkeys(models)) if name and name.place]


def needing_classes(
    models: Sequence[FileName], stored: Iterable[FileName], registered: Collection[str]
) -> list[FileName]:
    """Return the names whose classes the cluster should supply. Results name only the classes that were found."""
    short = (name for name in stored if not name.place and str(name) in registered)
    return [*models, *(name for name in short if any(map(name.is_namesake, models)))]


@dataclass(frozen=True, slots=True)
class ModelHistory:
    """What is known about the models of an output.

    Attributes:
        stored: the names that it has results of.
        classes: the classes of those, and of the job's models.
        registered: the tenant's names on the cluster, which tell where each version has been.
        is_elsewhere: given a job's model and a stored name, whether the latter's file exists in another folder.
    """

    stored: Collection[FileName]
    classes: Mapping[FileName, Collection[str]]
    registered: Collection[FileName]
    is_elsewhere: Callable[[FileName, FileName], bool] = lambda _model, _stored: False

    def namings(self, models: Sequence[FileName]) -> dict[str, Naming]:
        """Return the naming of each of a job's models, by its name."""
        found: dict[FileName, Naming] = {}
        for rule in (self._by_place, self._by_content, self._by_classes):
            claims = {model: claim for model in models if model not in found and (claim := rule(model))}
            claimants = Counter(_series(each.name) for each in (found | claims).values())
            found |= {model: claim for model, claim in claims.items() if claimants[_series(claim.name)] == 1}
        continued = {_series(each.name) for each in found.values()}
        return {str(model): found.get(model) or self._new(model, continued) for model in models}

    def _by_place(self, model: FileName) -> Naming | None:
        own = self._own_name(model)
        stored = self._at_place(own)
        if _series(own) in map(_series, stored):
            return Naming(own)
        # A file and its folder are one place under two names.
        return Naming(replace(stored[0], version=model.version)) if stored else None

    def _by_content(self, model: FileName) -> Naming | None:
        for name in sorted(filter(model.is_copy, self.stored), key=str):
            if self._versions(name) == [name]:
                return Naming(name)
        return None

    def _by_classes(self, model: FileName) -> Naming | None:
        short = replace(model, folders="", place="")
        versions = self._versions(short)
        if not versions or not all(self._is_earlier(model, each) for each in versions):
            return None
        if short in versions:
            return Naming(short)
        return Naming(short, f"{model} counts as a retrained {versions[0]}, and replaces its results")

    def _new(self, model: FileName, continued: Collection[FileName]) -> Naming:
        own = self._own_name(model)
        others = sorted(str(each) for each in self.stored if model.is_namesake(each) and _series(each) not in continued)
        if not others:
            return Naming(own)
        return Naming(
            own,
            f"the results of {', '.join(others[:3])} stay beside those of {own}: the files have the same name, but are "
            "not known to be the same model",
        )

    def _own_name(self, model: FileName) -> FileName:
        name = model
        while (stored := self._at_place(name)) and all(self._is_foreign(model, each) for each in stored):
            name = name.displaced()
        return name

    def _is_foreign(self, model: FileName, stored: FileName) -> bool:
        """Return whether results with a model's location are from another machine's file, or one that was moved."""
        if self._named(stored) <= self._named(model):
            return False
        return self._places(stored) != {model.place} or self.is_elsewhere(model, stored)

    def _is_earlier(self, model: FileName, stored: FileName) -> bool:
        """Return whether results under a short name are from a version of the model."""
        if stored.version == model.version:
            return True
        if places := {each.place for each in self.registered if each.is_copy(stored)}:
            is_likely = places == {model.place}
        else:  # on the Hub, another owner is more likely than new weights
            classes = self._named(stored)
            is_likely = not model.is_from_hub and bool(classes) and classes <= self._named(model)
        return is_likely and not self.is_elsewhere(model, stored)

    def _at_place(self, name: FileName) -> list[FileName]:
        return sorted(
            (each for each in self.stored if (each.builder, each.place) == (name.builder, name.place)), key=str
        )

    def _versions(self, name: FileName) -> list[FileName]:
        return [each for each in self.stored if _series(each) == _series(name)]

    def _places(self, name: FileName) -> set[str]:
        return {each.place for each in self.registered if each.version == name.version}

    def _named(self, name: FileName) -> set[str]:
        return {each for each in self.classes[name] if not _PLACEHOLDER.fullmatch(each)}


def _series(name: FileName) -> FileName:
    return replace(name, version="")
