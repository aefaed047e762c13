"""The child process of an ONNX model, when it is killed, when its worker dies, and on a GPU that it cannot use."""

import contextlib
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
import torch
from tests.support import onnx_graphs as graphs

from zoofleet.errors import InternalError, ResourceExhaustedError
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.runtime.onnx import child as child_module
from zoofleet.worker.runtime.onnx.process import FAILURES, ModelProcess
from zoofleet.worker.runtime.onnx.stored import write_graph

pytestmark = pytest.mark.slow

CONFIG = WorkerConfig(threads=1, onnx_timeout=300)
SHAPE = (1, 3, 16, 16)


@pytest.fixture
def path(tmp_path):
    """A model that never returns for a batch of ones."""
    write_graph(tmp_path / "model", graphs.unruly(3000))
    return tmp_path / "model"


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_a_crash_costs_only_the_run_that_crashes_again_alone(path):
    crashes, children = FAILURES["crash"], []

    def kill_once_both_run(batch):
        batch.fill_(0.5)
        if not children:
            children.append(process._child)
            process._child._usage.kill()

    def always_kill(batch):
        batch.fill_(1)
        if children:
            process._child._usage.kill()

    with (
        contextlib.closing(ModelProcess("m", path, torch.device("cpu"), CONFIG)) as process,
        ThreadPoolExecutor() as pool,
    ):
        try:
            poisoned = pool.submit(process.run, SHAPE, always_kill, ["y"])
            until(lambda: not process.is_idle and process._child._resident() > process.host_bytes + (30 << 20))
            assert process.run(SHAPE, kill_once_both_run, ["y"])[0].tolist() == [[5, 5, 5]]
            assert isinstance(poisoned.exception(), InternalError)
        finally:
            process.close()
    assert FAILURES["crash"] == crashes + 2


def test_a_growing_process_is_killed_before_the_host_runs_out(path, monkeypatch):
    with contextlib.closing(ModelProcess("m", path, torch.device("cpu"), CONFIG)) as process:
        monkeypatch.setattr(child_module, "_MARGIN_BYTES", 30 << 20)
        monkeypatch.setattr(child_module, "available_host_memory", lambda: 0)
        with pytest.raises(ResourceExhaustedError, match="more memory than the worker has free"):
            process.run(SHAPE, lambda batch: batch.fill_(1), ["y"])


def test_without_the_cuda_provider_the_model_runs_on_the_cpu_and_says_why(path):
    with contextlib.closing(ModelProcess("m", path, torch.device("cuda", 99), CONFIG)) as process:
        assert process.run(SHAPE, lambda batch: batch.fill_(0.5), ["y"])[0].tolist() == [[5, 5, 5]]
        assert "CUDA provider" in process.fallback and not process.is_on_gpu and process.device_bytes == 0


def test_a_hanging_process_ends_with_its_worker(path):
    code = f"""
import pathlib, torch
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.runtime.onnx.process import ModelProcess
process = ModelProcess("m", pathlib.Path({str(path)!r}), torch.device("cpu"), WorkerConfig(threads=1, onnx_timeout=300))
process.run({SHAPE}, lambda batch: (batch.fill_(1), print(process.host_bytes, flush=True)), ["y"])
"""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as worker:
        try:
            idle_bytes = int(worker.stdout.readline())
            (child,) = psutil.Process(worker.pid).children()
            until(lambda: child.memory_info().rss > idle_bytes + (30 << 20))
        finally:
            worker.kill()

    def has_ended():
        with contextlib.suppress(psutil.NoSuchProcess):
            return child.status() == psutil.STATUS_ZOMBIE
        return True

    until(has_ended)
