"""What forward passes take is measured, and models make room for it."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from tests.support.waiting import until
from tests.support.worker.small_models import SMALL, SMALLER, TINY

from zoofleet.worker import WorkerConfig
from zoofleet.worker.runtime.cache.model_cache import Residency
from zoofleet.worker.runtime.device.activations import Activations
from zoofleet.worker.runtime.runners.plan import EXACT

CPU, GPU = torch.device("cpu"), torch.device("cuda:0")
CONFIG = WorkerConfig(schedulers=(), device="cpu")


def run(measuring, megabytes, count=1, key=(), forward=lambda: None):
    allocator = mock.patch.multiple(
        torch.cuda,
        reset_peak_memory_stats=lambda _: None,
        memory_allocated=lambda _: 10**9,
        max_memory_allocated=lambda _: 10**9 + (megabytes << 20),
    )
    runner = SimpleNamespace(name=TINY, activation_bytes=lambda _: 77)
    with allocator, measuring.measured(runner, EXACT, SimpleNamespace(key=key), count):
        forward()


def test_a_cpu_keeps_room_for_the_estimate_of_one_item():
    measuring = Activations(CPU)
    run(measuring, 200, count=4)
    assert measuring.most(TINY) == 77


async def test_batches_get_the_memory_that_the_models_leave():
    models = Residency(CPU, 60_000_000, CONFIG, spare=40_000_000)
    await models.load(SMALL)  # 22 MB
    assert models.batch_capacity() == pytest.approx(0.6 * 78e6, rel=0.01)
    await models.unload(SMALL)
    assert models.batch_capacity() == 0.6 * 100e6


def test_the_peak_is_measured_although_it_is_given_back() -> None:
    measuring = Activations(GPU)
    assert measuring.most(TINY) == 0
    for _ in range(2):
        run(measuring, 200)
    assert 180e6 < measuring.most(TINY) < 300e6
    assert measuring.most(SMALL) == 0
    run(measuring, 10, count=2)  # another shape, which takes less
    assert measuring.most(TINY) > 180e6


def test_what_others_took_during_one_run_is_forgotten_with_the_next() -> None:
    measuring = Activations(GPU)
    run(measuring, 200)
    run(measuring, 20)
    assert measuring.most(TINY) < 100e6
    run(measuring, 300)  # measured twice: nobody looks any more
    assert measuring.most(TINY) < 100e6


def test_only_batches_larger_than_the_known_ones_are_measured() -> None:
    measuring = Activations(GPU)
    for _ in range(2):
        run(measuring, 20, count=4)
    run(measuring, 200, count=3)
    assert measuring.most(TINY) < 100e6
    run(measuring, 200, count=5)
    assert measuring.most(TINY) > 180e6


def test_a_larger_pair_is_measured_although_it_has_fewer_flow_updates() -> None:
    measuring = Activations(GPU)
    for _ in range(2):
        run(measuring, 20, key=(3, 128, 128, 32))
    run(measuring, 200, key=(3, 256, 256, 4))
    assert measuring.most(TINY) > 180e6


def test_a_failed_pass_tells_nothing() -> None:
    measuring = Activations(GPU)
    with pytest.raises(RuntimeError, match="shape"):
        run(measuring, 100, forward=lambda: torch.ones(8).view(7))
    assert measuring.most(TINY) == 0


@pytest.mark.slow
def test_the_number_of_shapes_is_bounded() -> None:
    measuring = Activations(GPU)
    for side in range(1100):
        measuring.note(TINY, EXACT, (side,), 1, side)
    assert measuring.most(TINY) == 1099 and len(measuring._taken) <= 1024


async def test_the_largest_pass_of_the_residents_is_kept_free_not_the_sum() -> None:
    models = Residency(CPU, 50_000_000, CONFIG, spare=10_000_000)
    for name, size in ((SMALL, 15_000_000), (SMALLER, 18_000_000), (TINY, 19_000_000)):
        models.activations.note(name, EXACT, (), 1, size)  # 5, 8 and 9 MB beyond the spare ones
        (await models.acquire(name)).release()  # 22, 14 and 4 MB
    assert [r.name for r in models.residents] == [SMALL, SMALLER, TINY]


async def test_a_pass_that_grows_makes_room() -> None:
    models = Residency(CPU, 50_000_000, CONFIG, spare=10_000_000)
    for name in (SMALLER, SMALL):
        (await models.acquire(name)).release()
    models.activations.note(SMALL, EXACT, (), 1, 30_000_000)
    await until(lambda: [r.name for r in models.residents] == [SMALL])


async def test_no_model_is_refused_for_its_activations() -> None:
    models = Residency(CPU, 25_000_000, CONFIG)
    models.activations.note(SMALL, EXACT, (), 1, 10**9)
    await models.load(SMALL)
    await models.load(TINY)
    assert [r.name for r in models.residents] in ([SMALL, TINY], [TINY])
