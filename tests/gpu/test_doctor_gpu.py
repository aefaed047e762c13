"""`zoofleet doctor --gpu` on the stand-in."""

from __future__ import annotations

import subprocess

import pytest
import torch
from tests.support.stand_in import running

from zoofleet._gpu_check.kernels import check_kernels
from zoofleet._serving.findings import Verdict
from zoofleet.models import ops

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("gpu")]

QUICKLY = """
from zoofleet._gpu_check import report, workers
from zoofleet.worker.plans import candidates, planner
from zoofleet.worker.engine import pipeline
vars(workers).update(_TIMED="squeezenet1_1@random", _WARM_UP_SECONDS=0, _TIMED_SECONDS=1, _BATCH_SECONDS=0)
workers._SEARCH_SECONDS = 600
pipeline.warm_up = lambda runner: None
report._LIMIT_SECONDS = 900
planner.ladder = lambda *given, **named: candidates.ladder(*given, **named)[:1]
"""


def doctor(setup, folder, *options):
    code = f"{setup}\nimport runpy\nrunpy.run_module('zoofleet', run_name='__main__')"
    report = folder / "report.txt"
    command = [*running(code), "doctor", "--gpu", "--report", str(report), *options]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "Traceback" not in run.stderr
    return run, report.read_text()


def test_all_checks_pass_and_are_in_the_report(tmp_path):
    run, report = doctor(QUICKLY, tmp_path, "--device", "cuda:1")
    assert run.returncode == 0, report
    lines = [line for line in report.splitlines() if line.startswith("[")]
    # The stand-in has no CUDA provider for ONNX Runtime.
    assert "RISK ONNX models: they run on the CPU" in lines.pop(3) and "onnxruntime-gpu" in report
    subjects = [line.partition("] GOOD ")[2].partition(":")[0] for line in lines]
    tasks = ["classify", "segment", "detect", "classify clip", "estimate flow"]
    assert subjects == ["machine", "CUDA", "kernels", *tasks, "eviction", "full device", "throughput"], report
    assert run.stdout.count("images/s") == 3 and "with TF32 convolutions" in report


@pytest.mark.parametrize(
    ("setup", "device", "remedy"),
    [
        ("gpu.driver_version = 12040", "cuda:0", "update the NVIDIA driver to version 580 or newer"),
        ("pass", "cuda:2", "choose --device cuda:0 to cuda:1"),
    ],
)
def test_an_unusable_gpu_ends_the_checks_with_the_remedy(setup, device, remedy, tmp_path):
    run, report = doctor(setup, tmp_path, "--device", device)
    assert run.returncode == 1
    assert remedy in run.stdout
    assert remedy in report.splitlines()[-1]


def test_a_wrong_kernel_is_named(monkeypatch):
    correct = ops.upsampled_argmax

    def upsampled_argmax(logits, size):
        return correct(-logits if logits.is_cuda else logits, size)

    monkeypatch.setattr(ops, "upsampled_argmax", upsampled_argmax)
    finding = check_kernels(torch.device("cuda:0"))
    assert finding.verdict is Verdict.BROKEN
    assert finding.text.startswith("upsampled_argmax from NVRTC")
