"""Compares the public Python API of a release with the importable Zoofleet.

griffe reads the release without running it. Each name is then looked up at run time, because deprecated names and
signatures exist only there.
"""

import functools
import importlib
import inspect
import warnings
from inspect import Parameter
from pathlib import Path

import griffe

import zoofleet

_EXPORTS_ONLY = ("zoofleet.scheduler", "zoofleet.worker")
_GENERATED = ("zoofleet.v1.", "zoofleet.inference.")
_KINDS = {
    griffe.ParameterKind.positional_only: Parameter.POSITIONAL_ONLY,
    griffe.ParameterKind.positional_or_keyword: Parameter.POSITIONAL_OR_KEYWORD,
    griffe.ParameterKind.var_positional: Parameter.VAR_POSITIONAL,
    griffe.ParameterKind.keyword_only: Parameter.KEYWORD_ONLY,
    griffe.ParameterKind.var_keyword: Parameter.VAR_KEYWORD,
}
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_PUBLIC_DUNDERS = ("__init__", "__call__", "__enter__", "__aenter__", "__iter__", "__aiter__", "__len__")


def breaks(tree):
    """Return a line for each name or signature of the tree's Zoofleet that no longer works."""
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return list(_module_breaks(_load(tree / "src")))


@functools.cache
def _load(source):
    return griffe.load("zoofleet", search_paths=[source], allow_inspection=False, try_relative_path=False)


def _module_breaks(old):
    try:
        new = importlib.import_module(old.path)
    except ImportError:
        yield f"{old.path}: the module is gone"
        return
    if old.path.startswith(_GENERATED):  # buf compares what they are generated from
        return
    exports = {str(name) for name in old.exports or ()}
    defined = {name for name, member in old.members.items() if not member.is_alias and not member.is_module}
    for name in sorted(exports if old.path in _EXPORTS_ONLY else exports | defined):
        if not name.startswith("_"):
            yield from _member_breaks(f"{old.path}.{name}", _resolved(old, name), new, name)
    if old.path not in _EXPORTS_ONLY:
        for name, module in old.members.items():
            if not module.is_alias and module.is_module and not name.startswith("_"):
                yield from _module_breaks(module)


def _resolved(parent, name):
    """Return the definition of a member, or None if it is made at run time or is another package's."""
    try:
        member = parent.all_members[name]
        member = member.final_target if member.is_alias else member
    except (KeyError, griffe.AliasResolutionError, griffe.CyclicAliasError):
        return None
    # A builder can have the name of the module that defines it.
    return member.members.get(name, member) if member.is_module else member


def _member_breaks(path, old, owner, name):
    if not hasattr(owner, name):
        if not (inspect.isclass(owner) and _is_instance_attribute(owner, name)):
            yield f"{path}: gone"
        return
    new = getattr(owner, "forward" if name == "__call__" and hasattr(owner, "forward") else name)
    if old is None:
        return
    if old.is_class:
        for member in old.all_members:
            if not member.startswith("_") or member in _PUBLIC_DUNDERS:
                yield from _member_breaks(f"{path}.{member}", _resolved(old, member), new, member)
    elif old.is_function:
        if not callable(new):
            yield f"{path}: no longer callable"
            return
        before = [
            Parameter(each.name, _KINDS[each.kind], default=Parameter.empty if _is_required(each) else None)
            for each in old.parameters
            if str(each.annotation) != "ClassVar"  # griffe takes a bare ClassVar for a dataclass field
        ][1 if "classmethod" in old.labels else 0 :]
        forms = (inspect.signature(new), *getattr(new, "deprecated_signatures", ()))
        problems = [list(_signature_breaks(before, form.parameters)) for form in forms]
        if all(problems):
            yield f"{path}: {'; '.join(problems[0])}"


def _is_required(parameter):
    return parameter.required or _KINDS[parameter.kind] in _VARIADIC


def _is_instance_attribute(cls, name):
    if name in cls.__annotations__:
        return True
    now = _load(Path(zoofleet.__file__).parents[1])
    bases = (base for base in cls.__mro__ if base.__module__.startswith("zoofleet."))
    return any(name in now[f"{base.__module__.partition('.')[2]}.{base.__qualname__}"].members for base in bases)


def _signature_breaks(before, after):
    kinds = {each.kind for each in after.values()}
    positional = [name for name, each in after.items() if each.kind <= Parameter.POSITIONAL_OR_KEYWORD]
    passed = set()
    for index, old in enumerate(before):
        new = after.get(old.name)
        if old.kind in _VARIADIC:
            if old.kind not in kinds:
                yield f"lost {old}"
            continue
        if old.kind is Parameter.POSITIONAL_ONLY and index < len(positional):
            new = after[positional[index]]
        if new is None:
            if old.kind is not Parameter.KEYWORD_ONLY or Parameter.VAR_KEYWORD not in kinds:
                yield f"lost {old.name}"
            continue
        passed.add(new.name)
        if old.kind is not Parameter.KEYWORD_ONLY and positional[index : index + 1] != [new.name]:
            yield f"moved {old.name}"
        elif old.kind is not Parameter.POSITIONAL_ONLY and new.kind is Parameter.POSITIONAL_ONLY:
            yield f"{old.name} is now positional-only"
        elif old.default is not Parameter.empty and new.default is Parameter.empty:
            yield f"now requires {old.name}"
    for name, new in after.items():
        if name not in passed and new.default is Parameter.empty and new.kind not in _VARIADIC:
            yield f"now requires {name}"
