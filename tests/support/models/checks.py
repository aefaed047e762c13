"""What every builder must satisfy."""

from __future__ import annotations

import importlib
import threading
from typing import Any

import torch
from tests.support.models import reference
from tests.support.models.reference import Built
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from zoofleet import _catalog
from zoofleet._catalog import WeightsInfo
from zoofleet.models import get_model, get_model_builder, get_model_weights, get_weight, list_models


def assert_state_dict(built: Built) -> None:
    assert built.manifest == reference.load(f"state_dicts/{built.name}.json")


def assert_initialisation(built: Built) -> None:
    facts = reference.load("builders.json")[built.name]
    assert (len(built.manifest), built.seed0_sha256) == (facts["tensors"], facts["seed0_sha256"])


def assert_parameter_count(built: Built) -> None:
    info = _catalog.builders()[built.name]
    assert sum(p.numel() for p in built.model.parameters()) == info.num_params


@torch.inference_mode()
def assert_output(built: Built) -> None:
    expected = reference.load(f"outputs/{built.name}.json")
    output = built.model(*reference.inputs(expected["input"]["kind"]))
    reference.assert_matches(output, expected["output"])


def _quick(name: str) -> tuple[nn.Module, tuple[Any, ...]]:
    """A model and an input of it, both no larger than they must be for calls to meet in."""
    inputs = reference.inputs(reference.load(f"outputs/{name}.json")["input"]["kind"])
    arguments, task = reference.arguments_of(name), _catalog.builders()[name].task
    if task == "detection":
        # Most detectors enlarge images to a side of 800 pixels, and mask and keypoint heads see each detection.
        arguments |= {key: 3 for key in arguments if key.endswith("detections_per_img")}
        arguments |= {} if name.startswith("ssd") else {"min_size": 160}
        return reference.filled(name, **arguments), (inputs[0][:1],)
    if task == "video" and name != "s3d":  # which takes no smaller ones
        arguments |= {"spatial_size": (64, 64)} if name.startswith("mvit") else {}
        inputs = (inputs[0][..., :64, :64],)
    torch.manual_seed(0)
    return get_model(name, **arguments).eval(), inputs


def assert_thread_safe(name: str) -> None:
    model, first = _quick(name)
    second = pytree.tree_map(lambda x: x.flip(-1), first)
    alone = [_leaves(model, args) for args in (first, second)]
    before = _attributes(model)
    together: list[list[Tensor]] = [[], []]
    barrier = threading.Barrier(2)

    def work(index: int, args: tuple[Any, ...]) -> None:
        barrier.wait()
        together[index] = _leaves(model, args)

    threads = [threading.Thread(target=work, args=a) for a in enumerate((first, second))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for one, two in zip(alone, together, strict=True):
        torch.testing.assert_close(two, one, rtol=0, atol=0)
    assert _attributes(model) == before


@torch.inference_mode()
def _leaves(model: nn.Module, args: tuple[Any, ...]) -> list[Tensor]:
    return [leaf for leaf in pytree.tree_leaves(model(*args)) if isinstance(leaf, Tensor)]


def _attributes(model: nn.Module) -> dict[str, dict[str, int]]:
    """Identity of everything that hangs on each module, so that state kept by a call shows."""
    return {name: {key: id(value) for key, value in vars(module).items()} for name, module in model.named_modules()}


def assert_exported(name: str) -> None:
    info = _catalog.builders()[name]
    place = "" if info.task == "classification" else f".{info.task}"
    module = importlib.import_module(f"zoofleet.models{place}")
    weights = get_model_weights(name)
    assert getattr(module, info.function) is get_model_builder(name)
    assert getattr(module, weights.__name__) is weights
    assert {info.function, weights.__name__} <= set(module.__all__)
    assert name in list_models(module)


def _name(info: WeightsInfo) -> str:
    return f"{info.enum}.{info.member}"


def assert_resolves(info: WeightsInfo) -> None:
    task = _catalog.builders()[info.builder].task
    package = importlib.import_module("zoofleet.models" + ("" if task == "classification" else f".{task}"))
    enum = getattr(package, info.enum)
    member = getattr(enum, info.member)
    assert get_model_weights(info.builder) is enum
    assert get_model_weights(get_model_builder(info.builder)) is enum
    assert enum[info.member] is enum(member.value) is member
    assert enum.verify(info.member) is enum.verify(_name(info)) is enum.verify(member) is member
    assert get_weight(_name(info)) is member
    assert (enum.DEFAULT is member) == info.default
    assert (get_weight(f"{info.enum}.DEFAULT") is member) == info.default
    assert type(member.transforms()).__name__ == info.transforms["preset"]
