"""Detectors equal the reference: keys, shapes, initialisation, outputs and training losses."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from tests.support.models import checks, parts, reference, scenes
from tests.support.models.reference import Built

from zoofleet.models.detection import Detector

ROUNDS_AS_THE_FACTS = torch.backends.cpu.get_cpu_capability() == "AVX512"
"""Elsewhere the sampler draws other background, which moves the loss of the classes by percents."""
RTOL = {} if ROUNDS_AS_THE_FACTS else {"loss_classifier": 5e-2}
QUICK = ("fasterrcnn_mobilenet_v3_large_320_fpn", "ssdlite320_mobilenet_v3_large")


@pytest.fixture(scope="module", params=parts.marked(scenes.NAMES, QUICK))
def built(request: pytest.FixtureRequest) -> Iterator[Built]:
    built = reference.build(request.param)
    assert isinstance(built.model, Detector)
    scenes.remembering(built.model)
    with scenes.threads_of_the_facts():
        yield built


def test_layout_and_initialisation_equal_the_reference(built: Built) -> None:
    checks.assert_state_dict(built)
    checks.assert_initialisation(built)
    checks.assert_parameter_count(built)


def test_output_equals_the_reference(built: Built) -> None:
    checks.assert_output(built)


def test_losses_equal_the_reference(built: Built) -> None:
    assert isinstance(built.model, Detector)
    found, facts = scenes.losses(built.model), reference.load("losses.json")[built.name]
    assert list(found) == list(facts)
    for case, expected in facts.items():
        assert list(found[case]) == list(expected)
        for key, value in expected.items():
            assert found[case][key] == pytest.approx(value, rel=RTOL.get(key, 1e-3)), f"{case}: {key}"


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", parts.marked([name for name in reference.smallest_of_each_file() if name in scenes.NAMES], QUICK)
)
def test_gradients_are_finite_and_reach_every_parameter(name: str) -> None:
    model = scenes.small(name).train()
    nothing = [{key: value[:0] for key, value in target.items()} for target in scenes.targets()]
    for targets in (nothing, scenes.targets()):
        losses = model(scenes.images(), targets)
        assert isinstance(losses, dict) and all(loss.isfinite() for loss in losses.values())
        torch.autograd.backward(list(losses.values()))
        assert all(p.grad is None or p.grad.isfinite().all() for p in model.parameters())
    assert not [key for key, p in model.named_parameters() if p.grad is None]
