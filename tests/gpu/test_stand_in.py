"""The stand-in enforces the rules that the other tests rely on."""

from __future__ import annotations

import pytest
import torch

from zoofleet.models.ops import nms, verify_kernels


def test_devices_do_not_mix(gpu):
    first, second = torch.ones(2, device="cuda:0"), torch.ones(2).to("cuda:1")
    assert (first + 1).device == torch.device("cuda:0")
    for other in (second, torch.ones(2)):
        with pytest.raises(RuntimeError, match="same device"):
            first + other
    with pytest.raises(TypeError, match="numpy"):
        first.numpy()


def test_waits_are_counted(gpu):
    values = torch.arange(4, pin_memory=True).to("cuda", non_blocking=True)
    assert not gpu.syncs
    assert values[values > 1].tolist() == [2, 3]
    assert sorted(what for what, _ in gpu.syncs.elements()) == ["copy to host", "index by a mask"]


def test_memory_is_limited_and_freed(gpu):
    gpu.capacity = 1000
    kept = torch.zeros(200, device="cuda")
    with pytest.raises(torch.OutOfMemoryError):
        kept + 1
    del kept
    assert gpu.allocated == [0, 0]


def test_a_wait_breaks_a_capture(gpu):
    values = torch.ones(2, device="cuda")
    with pytest.raises(RuntimeError, match="capturing"), torch.cuda.graph(torch.cuda.CUDAGraph()):
        values.sum().item()


@pytest.mark.slow
def test_kernels_are_compiled_and_launched(gpu):
    assert verify_kernels(torch.device("cuda:1")).startswith("NVRTC")
    gpu.reset()
    boxes = torch.tensor([[0.0, 0, 9, 9], [1, 0, 9, 9]], device="cuda:1")
    assert nms(boxes, torch.tensor([0.5, 0.7], device="cuda:1"), 0.5).tolist() == [1]
    assert gpu.operators["zoofleet_nms_cuda"] == 1
