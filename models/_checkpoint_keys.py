"""Finds a builder's tensors among those of a checkpoint, under whichever keys a training script saved them."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Final, TypeAlias

from torch import Tensor

from zoofleet.errors import InvalidArgumentError

__all__ = ["Found", "find_model", "is_averaged", "some"]

_State: TypeAlias = Mapping[str, Tensor]

_WRAPPERS: Final = re.compile(r"(?<![^.])(module|_orig_mod|_(checkpoint|fsdp)_wrapped_module|_forward_module)\.")
_COUNTERS: Final = re.compile(r"(.*\.)?(total_ops|total_params|n_averaged)")
_AUXILIARY: Final = ("aux_classifier.", "aux1.", "aux2.", "AuxLogits.")
_AVERAGED: Final = re.compile(
    r"(?<![a-z])(ema|swa|avg|averaged?|shadow)(?![a-z])|(ema|swa)_?model|modelema", re.IGNORECASE
)
_USUAL: Final = re.compile(r"((state_dict|model|model_state_dict|model_state|net|module|_orig_mod)\.)*")
_LOSSES: Final = re.compile(r"(?<![a-z])(loss|losses|criterion|metrics?)(?![a-z])", re.IGNORECASE)
_SMALL_LAYERS: Final = re.compile(
    r"(?i)(.*\.)?(_?(log_)?temp(erature)?|logit_(scale|bias|adjust(ment)?)|(log_)?priors?|scale|bias|running_(mean|var))"
    r"|.*(pool|gem)[^.]*\.p|(.*[._])?(prelu|act(ivation)?|[a-z]*norm|ln|bn)\d*\.weight"
)
"""Keys of scalars and vectors that change a model's answers, unlike the metrics and counters that are saved with it."""

_RESNET_CHILDREN: Final = {"0": "conv1", "1": "bn1", "4": "layer1", "5": "layer2", "6": "layer3", "7": "layer4"}
_MAX_MODELS: Final = 512
"""The most prefixes that are tried. Each block of a ResNet has a `conv1` like the model itself."""


@dataclass(slots=True)
class Found:
    """One model of a checkpoint.

    Attributes:
        state: its tensors under the builder's keys, and any others under the same prefix.
        outside: the remaining tensors by their keys in the file, without those of other such models.
        layers: the keys of `outside` that belong to trained layers which may be part of this model.
        notes: what was chosen, renamed or dropped, for the user.
    """

    state: dict[str, Tensor]
    outside: dict[str, Tensor]
    layers: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def some(keys: Collection[str]) -> str:
    """Return the number of keys and the first few."""
    shown = ", ".join(f"{key!r:.80}" for key in islice(keys, 3))
    return f"{len(keys)} key{'s' * (len(keys) != 1)} ({shown}{', ...' if len(keys) > 3 else ''})"


def is_averaged(key: str) -> bool:
    """Return whether a key is named like one of averaged weights, such as `model_ema.fc.weight`."""
    return _AVERAGED.search(key) is not None


def find_model(given: _State, probe: _State, select: str) -> Found:
    """Return the model of a checkpoint that has most of a builder's keys.

    Args:
        given: all tensors of the checkpoint.
        probe: the builder's state dict.
        select: a part of the prefix of the wanted model, or empty.

    Raises:
        InvalidArgumentError: several models fit and `select` does not choose one, or it matches none.
    """
    given = _with_named_children(given) if "layer1.0.conv1.weight" in probe else given
    models = {prefix: _under(prefix, given) for prefix in islice(_prefixes(given, next(iter(probe))), _MAX_MODELS)}
    models = {prefix: state for prefix, state in models.items() if 3 * len(state.keys() & probe) > len(probe)}
    prefix, rivals = _choose(models, probe, select) if models else ("", [])
    roots = tuple(_root(rival, prefix) for rival in rivals)
    kept = {key: tensor for key, tensor in given.items() if not _is_rivals(key, roots, prefix)}
    found = Found(_under(prefix, kept), {key: t for key, t in kept.items() if not key.startswith(prefix)})
    if prefix:
        found.notes.append(f"read the model under {_shown(prefix)}")
    if rivals:
        others = ", ".join(map(_shown, rivals))
        found.notes.append(f"the checkpoint also has a model under {others}, which is unused; --select chooses it")
    _drop_training_state(found)
    _find_head(found, probe, prefix)
    used = {tensor.data_ptr() for tensor in found.state.values()}
    found.layers = [
        key
        for key in _layers(found.outside, prefix)
        if found.outside[key].data_ptr() not in used and (not select or _is_selected(key, select))
    ]
    return found


def _with_named_children(given: _State) -> _State:
    """Restore the names of a ResNet's layers after `Sequential(*list(resnet.children())[:-1])`."""
    marker = "4.0.conv1.weight"
    prefixes = (key.removesuffix(marker) for key in given if f".{key}".endswith(f".{marker}"))
    for prefix in list(islice(prefixes, _MAX_MODELS)):
        names = {f"{prefix}{index}.": f"{prefix}{name}." for index, name in _RESNET_CHILDREN.items()}
        size = len(prefix) + 2
        given = {names.get(key[:size], key[:size]) + key[size:]: tensor for key, tensor in given.items()}
    return given


def _prefixes(given: _State, first: str) -> Iterable[str]:
    """Yield each prefix under which the builder's first key appears."""
    for key in given:
        own = key.removesuffix("_orig")  # a pruned weight
        if f".{_WRAPPERS.sub('', own)}".endswith(f".{first}"):
            starts = [0, *(dot.end() for dot in re.finditer(r"\.", own))]
            yield next(own[:start] for start in reversed(starts) if _WRAPPERS.sub("", own[start:]) == first)


def _under(prefix: str, given: _State) -> dict[str, Tensor]:
    """Return the tensors under a prefix, without it and without wrappers such as DataParallel around inner parts."""
    own = {key.removeprefix(prefix): tensor for key, tensor in given.items() if key.startswith(prefix)}
    state: dict[str, Tensor] = {}
    for key, tensor in own.items():
        plain = _WRAPPERS.sub("", key)
        state[key if plain in own or plain in state else plain] = tensor
    return state


def _choose(models: Mapping[str, _State], probe: _State, select: str) -> tuple[str, list[str]]:
    """Return the prefix of the model to serve, and those of the other models that fit as well."""
    scores = {
        prefix: sum(key in state and state[key].shape == tensor.shape for key, tensor in probe.items())
        for prefix, state in models.items()
    }
    wanted = list(models)
    if select:
        exact = [prefix for prefix in wanted if prefix.strip(".") == select.strip(".")]
        wanted = exact or [prefix for prefix in wanted if _is_selected(prefix, select)]
        if not wanted:
            accepted = ", ".join(map(_shown, models))
            raise InvalidArgumentError(f"select is {select!r:.80}; accepted: {accepted}", "select")
    best = max(scores[prefix] for prefix in wanted)
    wanted = [prefix for prefix in wanted if scores[prefix] == best]
    # A script that registers one model under two names saves the same tensors twice.
    distinct = list({tuple(t.data_ptr() for t in models[each].values()): each for each in wanted[::-1]}.values())[::-1]
    plain = [prefix for prefix in distinct if not is_averaged(prefix)] or distinct
    usual = [] if any("student" in prefix for prefix in plain) else list(filter(_USUAL.fullmatch, plain))
    if len(plain) > 1 and len(usual) != 1:
        raise InvalidArgumentError(
            f"the checkpoint has several models that fit: {', '.join(map(_shown, distinct))}; choose one with --select",
            "select",
        )
    chosen = plain[0] if len(plain) == 1 else usual[0]
    return chosen, [each for each in models if each != chosen and (scores[each] >= best or is_averaged(each))]


def _is_selected(key: str, select: str) -> bool:
    return f".{select.strip('.')}." in f".{key}"


def _shown(prefix: str) -> str:
    return f"{prefix.removesuffix('.') or '.'!r:.80}"


def _root(rival: str, chosen: str) -> str:
    """Return a rival's prefix up to the first part in which it differs from the chosen one."""
    parts = rival.split(".")[:-1]
    shared = len(list(takewhile(lambda pair: pair[0] == pair[1], zip(parts, chosen.split("."), strict=False))))
    return "".join(f"{part}." for part in parts[: shared + 1])


def _is_rivals(key: str, roots: Iterable[str], chosen: str) -> bool:
    return any(key.startswith(root) and not (key.startswith(chosen) and chosen.startswith(root)) for root in roots)


def _drop_training_state(found: Found) -> None:
    state = found.state
    if heads := sorted({key.partition(".")[0] for key in state if key.startswith(_AUXILIARY)}):
        found.notes.append(f"dropped auxiliary heads, which only training uses: {', '.join(heads)}")
    if counters := list(filter(_COUNTERS.fullmatch, state)):
        found.notes.append(f"dropped counters: {some(counters)}")
    for key in [key for key in state if key.startswith(_AUXILIARY)] + counters:
        state.pop(key, None)
    # A model may hold its own loss.
    found.outside |= {key: state.pop(key) for key in list(state) if _LOSSES.search(key)}
    pruned = [key.removesuffix("_mask") for key in state if key.endswith("_mask")]
    pruned = [key for key in pruned if f"{key}_orig" in state and _is_plain(state[f"{key}_orig"], state[f"{key}_mask"])]
    for key in pruned:
        state[key] = state.pop(f"{key}_orig") * state.pop(f"{key}_mask")
    if pruned:
        found.notes.append(f"applied the pruning masks of {some(pruned)}")


def _is_plain(weight: Tensor, mask: Tensor) -> bool:
    return weight.shape == mask.shape and weight.nbytes <= weight.untyped_storage().nbytes()


def _layers(tensors: _State, prefix: str) -> list[str]:
    """Return the keys of trained layers, except a loss's and those that are averaged unlike the model."""
    return [
        key
        for key, tensor in tensors.items()
        if (key.endswith(".bias") or (key.endswith("weight") and tensor.ndim > 1) or _SMALL_LAYERS.fullmatch(key))
        and not _LOSSES.search(key)
        and not (is_averaged(key) and not is_averaged(prefix))
    ]


def _find_head(found: Found, probe: _State, prefix: str) -> None:
    """If the builder's last layer is missing, use the only other layer that takes its input, whatever its name."""
    head = list(probe)[-1].rpartition(".")[0]
    if (wanted := probe.get(f"{head}.weight")) is None or wanted.ndim < 2 or f"{head}.weight" in found.state:
        return
    for tensors in (found.state, found.outside):
        weights = [key for key in _layers(tensors, prefix) if key.endswith(".weight") and key not in probe]
        weights = [key for key in weights if tensors[key].ndim > 1]
        fitting = [key for key in weights if tensors[key].shape[1:] == wanted.shape[1:]]
        if len(fitting) > 1 and is_averaged(prefix):
            fitting = list(filter(is_averaged, fitting))
        if len(fitting) == 1:
            layer = fitting[0].removesuffix(".weight")
            # In a head of several layers, the activations between them are unknown.
            later = [key for key in weights if tensors[key].shape[1] == len(tensors[fitting[0]]) and key != fitting[0]]
            if not any(key.startswith(layer.rpartition(".")[0] + ".") for key in later):
                parts = [part for part in ("weight", "bias") if f"{layer}.{part}" in tensors]
                found.state.update({f"{head}.{part}": tensors.pop(f"{layer}.{part}") for part in parts})
                found.notes.append(f"read {layer:.80} as {head}")
                parent = f"{head.rpartition('.')[0]}."
                is_moved = layer.startswith(parent) and not layer.startswith(f"{head}.")
                if is_moved and any(key.startswith(parent) and not key.startswith(f"{head}.") for key in probe):
                    found.notes.append(
                        f"{parent[:-1]} was rebuilt, and the file does not say with which activation functions; the "
                        "scores are wrong unless they are the builder's"
                    )
        if fitting:
            return
