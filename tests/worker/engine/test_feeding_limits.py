"""The defaults that decide how fast a device is fed, and the warning if it is not."""

import os
import threading
import weakref

import pytest
from tests.support.worker.fake_runner import Clock, FakeRunner, numbered

from zoofleet import _cores
from zoofleet.v1 import vision_pb2
from zoofleet.worker import WorkerConfig
from zoofleet.worker import config as worker_config
from zoofleet.worker.engine.fair_queue import DeviceQueue, Entry
from zoofleet.worker.engine.preprocess_pool import Decoders
from zoofleet.worker.engine.starvation import Starvation
from zoofleet.worker.runtime.runners.plan import EXACT
from zoofleet.worker.video.sources import frames


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, 64),
        ({"cpu.max": "max 100000"}, 64),
        ({"cpu.max": "1600000 100000", "pod/cpu.max": "max 100000"}, 16),
        ({"cpu.max": "1600000 100000", "pod/cpu.max": "50000 100000"}, 1),
        ({"cpu/cpu.cfs_quota_us": "250000", "cpu/cpu.cfs_period_us": "100000"}, 3),
        ({"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 64),
    ],
)
def test_threads_follow_the_cpu_quota_and_each_has_a_run(tmp_path, monkeypatch, files, cores):
    for name, text in (files | {"own": "0::/pod"}).items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    monkeypatch.setattr(_cores, "_CGROUP", tmp_path)
    monkeypatch.setattr(_cores, "_OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    config = WorkerConfig(device="cuda:0")
    assert (config.resolved_threads(), config.resolved_decode_threads()) == (cores, min(cores, 32))
    decoding = config.resolved_decode_threads() * config.resolved_run_items()
    assert config.resolved_run_items() >= 16
    assert decoding + 2 * config.batch_size("classify") <= config.resolved_stream_items()


@pytest.mark.parametrize(
    ("cores", "decoding", "device", "remedies"),
    [
        (4, 3.9, 0.2, ["Give it more cores"]),
        (16, 3.9, 0.2, ["Raise --decode-threads"]),
        (4, 3.9, 0.95, []),
        (4, 1, 0.2, []),
    ],
)
def test_starvation_is_reported_once(caplog, cores, decoding, device, remedies):
    starvation = Starvation(4, cores, 0)
    for second in range(1, 100):
        starvation.add(decoding, device, second)
    for message, remedy in zip(caplog.messages, remedies, strict=True):
        assert "20% busy" in message and remedy in message


def test_a_call_does_not_wait_for_a_bulk_run():
    decoders, began, proceed = Decoders(1, lambda: None, lambda *_: True), threading.Event(), threading.Event()
    decoders.post(lambda: (began.set(), proceed.wait(100)), bulk=True)
    assert began.wait(60)
    assert decoders.submit(proceed.is_set).result(60) is False
    proceed.set()
    decoders.shutdown()


def test_bulk_batches_are_smaller_for_a_while_after_a_call():
    turns, runner = DeviceQueue(lambda _: 64, call_divisor=4), FakeRunner("resnet18@random", Clock(), float).as_runner
    for number in range(700):
        turns.add(Entry(runner, EXACT, numbered(number, max_batch=64), print, bulk=True))
    assert len(turns.take().batch) == 64
    turns.add(Entry(runner, EXACT, numbered(0, max_batch=64), print))
    assert [len(turns.take().batch) for _ in range(33)] == [16] * 32 + [64]


@pytest.mark.parametrize(
    ("settings", "gibibytes", "expected"),
    [
        ({}, 64, (2, 256, 192, 64)),
        ({"threads": 8}, 64, (8, 512, 384, 16)),
        ({"threads": 64}, 64, (64, 1024, 768, 8)),
        ({"threads": 64}, 2, (4, 256, 192, 32)),
        ({"threads": 64, "device_sharers": 2}, 4, (4, 256, 192, 32)),
        ({"threads": 64, "decode_threads": 3, "max_inflight_items": 20, "max_stream_items": 9}, 64, (3, 20, 9, 2)),
        ({"threads": 64, "device": "cuda:0"}, 64, (2, 1024, 768, 64)),
    ],
)
def test_decoders_and_windows_grow_with_the_lanes_within_memory(monkeypatch, settings, gibibytes, expected):
    monkeypatch.setattr(worker_config, "available_cores", lambda: 2)
    monkeypatch.setattr(worker_config, "_total_memory", lambda: gibibytes << 30)
    config = WorkerConfig(**settings)
    items = config.resolved_inflight_items(), config.resolved_stream_items(), config.resolved_run_items()
    assert (config.resolved_decode_threads(), *items) == expected


@pytest.mark.parametrize(("threads", "shared", "alone"), [(2, 16, 16), (32, 64, 128)])
async def test_videos_share_enough_frames_for_all_lanes(monkeypatch, threads, shared, alone):
    monkeypatch.setattr(worker_config, "_total_memory", lambda: 64 << 30)
    monkeypatch.setattr(frames, "_open_videos", weakref.WeakSet())
    config, size, run = WorkerConfig(threads=threads), (1080, 1920), 8
    first, second = (frames.VideoFrames(config, [vision_pb2.VideoTaskOptions()]) for _ in range(2))
    limits = [first.max_unfinished(size) + run]
    await second.close()
    limits.append(first.max_unfinished(size) + run)
    await first.close()
    assert limits == [shared, alone]
