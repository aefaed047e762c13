"""How many threads and how much memory the batches of a CPU get, with models that compute nothing."""

import queue
import random
import threading
import time

import psutil
import pytest
import torch
from tests.support.waiting import until
from tests.support.worker.fake_runner import Clock, FakeRunner, never, numbered

from zoofleet.errors import CancelledError, InvalidArgumentError
from zoofleet.worker.engine.batch_sizes import BatchSizes
from zoofleet.worker.engine.batcher import Batcher
from zoofleet.worker.engine.fair_queue import Entry
from zoofleet.worker.runtime.device.devices import release_threads, use_threads
from zoofleet.worker.runtime.device.transfer import HostTransfer
from zoofleet.worker.runtime.runners.plan import EXACT

CAPACITY = 6400


class Device:
    """A batcher with two models, whose batches each last until `release` lets one go."""

    def __init__(self, threads, coming):
        self.clock = Clock()
        self.runners = [FakeRunner(f"{name}@random", self.clock, lambda _: 0.0) for name in ("alexnet", "raft_small")]
        for runner in self.runners:
            runner.fails = self._hold
        self.answers, self._began, self._gate = queue.SimpleQueue(), queue.SimpleQueue(), threading.Semaphore(0)
        self.release = self._gate.release
        self.batcher = Batcher(
            threads, 1 << 20, HostTransfer(), never, self.clock, expects_more=lambda: coming, capacity=lambda: CAPACITY
        )

    def _hold(self, numbers):
        self._began.put((len(numbers), torch.get_num_threads()))
        assert self._gate.acquire(timeout=60)

    def entries(self, numbers, model=0, *, bulk=True, max_batch=8):
        def entry(number):
            prepared = numbered(number, max_batch=max_batch)
            return Entry(self.runners[model], EXACT, prepared, lambda raw: self.answers.put((number, raw)), bulk=bulk)

        return list(map(entry, numbers))

    def began(self, count):
        """The sizes and widths of the next batches, of which there must be exactly `count`."""
        batches = [self._began.get(timeout=60) for _ in range(count)]
        with pytest.raises(queue.Empty):
            self._began.get(timeout=0.05)
        return batches


@pytest.fixture
def device(monkeypatch):
    monkeypatch.setattr(BatchSizes, "most", lambda self, group: 8)
    made = []

    def make(threads, coming=0):
        made.append(Device(threads, coming))
        return made[-1]

    yield make
    for each in made:
        each.release(10_000)
        each.batcher.close()


@pytest.mark.parametrize("threads", [2, 3, 4, 16, 64])
def test_a_hundred_items_are_spread_over_all_threads(device, threads):
    cpu = device(threads)
    cpu.batcher.add(*cpu.entries(range(100)))
    assert {width for _, width in cpu.began(threads)} == {1}


@pytest.mark.parametrize(("threads", "calls", "width"), [(3, 1, 3), (64, 1, 64), (16, 2, 8), (16, 3, 4), (6, 2, 3)])
def test_few_calls_share_the_idle_threads(device, threads, calls, width):
    cpu = device(threads)
    cpu.batcher.add(*cpu.entries(range(calls), bulk=False))
    assert cpu.began(calls) == [(1, width)] * calls


def test_a_batch_is_full_while_as_many_items_are_being_prepared(device):
    cpu = device(2, coming=8)
    cpu.batcher.add(*cpu.entries(range(8)))
    assert cpu.began(1) == [(8, 1)]


@pytest.mark.parametrize(
    ("item_bytes", "lane_limit", "batches"),
    [
        (200, None, [(2, 1)] * 16),
        (401, None, [(1, 2)] * 8),
        (CAPACITY // 3, None, [(1, 8)] * 2),
        (10 * CAPACITY, None, [(1, 16)]),
        (0, 4, [(8, 4)] * 4),
    ],
)
def test_short_memory_gives_smaller_batches_and_then_fewer_wider_lanes(device, item_bytes, lane_limit, batches):
    cpu = device(16)
    cpu.runners[0].item_bytes, cpu.runners[0].lane_limit = item_bytes, lane_limit
    cpu.batcher.add(*cpu.entries(range(500)))
    assert cpu.began(len(batches)) == batches


def test_narrow_batches_do_not_starve_one_that_needs_all_threads(device):
    cpu = device(8)
    cpu.runners[1].item_bytes = CAPACITY
    cpu.batcher.add(*cpu.entries(range(500)))
    cpu.began(8)
    cpu.batcher.add(*cpu.entries([0], model=1))
    cpu.release(7)
    cpu.began(0)
    cpu.release()
    assert cpu.began(1) == [(1, 8)]


def test_a_slow_model_does_not_take_every_free_lane(device):
    cpu = device(8)
    cpu.batcher.costs.ran("alexnet@random", 1, 0.01)
    cpu.batcher.costs.ran("raft_small@random", 1, 10.0)
    cpu.batcher.add(*cpu.entries(range(50), model=1, max_batch=1), *cpu.entries(range(50), max_batch=1))
    cpu.began(8)
    assert [len(runner.batches) for runner in cpu.runners] == [7, 1]


def test_a_batch_is_charged_only_for_its_own_threads(device):
    cpu = device(8, coming=7)
    cpu.batcher.add(*cpu.entries([0]))
    assert cpu.began(1) == [(1, 1)]
    cpu.clock.now = 4.0
    cpu.release()
    cpu.answers.get(timeout=60)
    assert cpu.batcher.costs.of("alexnet@random") == 0.5


@pytest.mark.parametrize("threads", [3, 8])
def test_two_models_stay_within_the_threads_and_the_memory_and_faults_hit_only_their_items(device, threads):
    cpu, rng, lock, running, peaks = device(threads), random.Random(threads), threading.Lock(), [], []

    def forward_of(runner):
        def forward(numbers):
            used = torch.get_num_threads(), len(numbers) * runner.item_bytes
            with lock:
                running.append(used)
                peaks.append([sum(each) for each in zip(*running, strict=True)])
            time.sleep(0.0005)
            with lock:
                running.remove(used)
            if any(number % 37 == 0 for number in numbers):
                raise InvalidArgumentError("poison")

        return forward

    for runner, item_bytes in zip(cpu.runners, (150, 2500), strict=True):
        runner.item_bytes, runner.fails = item_bytes, forward_of(runner)
    for start in range(0, 600, 10):
        entries = cpu.entries(range(start, start + 10), model=rng.randrange(2), bulk=rng.random() < 0.7)
        entries[0].cancelled = True
        cpu.batcher.add(*entries)
        time.sleep(rng.choice((0, 0.004)))
    answers = dict(cpu.answers.get(timeout=60) for _ in range(600))
    assert {n: int(raw["number"]) if isinstance(raw, dict) else type(raw) for n, raw in answers.items()} == {
        n: CancelledError if n % 10 == 0 else InvalidArgumentError if n % 37 == 0 else n for n in range(600)
    }
    assert all(width <= threads and nbytes <= CAPACITY for width, nbytes in peaks)


def test_slow_first_batches_in_each_lane_do_not_keep_batches_small():
    sizes, group, seen = BatchSizes(8), ("alexnet@random", EXACT, ()), []
    for _ in range(60):
        seen.append(size := sizes.most(group))
        page_faults = 0.3 * size if size > 2 and seen.count(size) < 8 else 0
        sizes.ran(group, size, 8, (0.2 + 0.05 * size + page_faults) / 8)
    assert sizes.most(group) == 8


async def test_releasing_ends_the_threads_of_a_wide_batch():
    def thread_ids():
        return {each.id for each in psutil.Process().threads()}

    release_threads()
    use_threads(8)
    before = thread_ids()
    torch.ones(1 << 22).sum()
    team = thread_ids() - before
    release_threads()
    await until(lambda: len(team - thread_ids()) >= 7)
