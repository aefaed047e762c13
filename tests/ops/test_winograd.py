"""The Winograd convolution equals torch's at every vector width, also under the sanitizers."""

import random
import subprocess
from pathlib import Path

import pytest
import torch
from tests.ops import emulated

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.ops import _library
from zoofleet.models.ops._winograd import LANES, pack_weights, winograd_conv2d


@pytest.mark.parametrize("lanes", [4, 8, 16])
def test_equals_torch_on_odd_shapes(lanes, monkeypatch):
    rng, generator = random.Random(lanes), torch.Generator().manual_seed(lanes)
    for _ in range(90):
        size = rng.choice([3, 3, 1])
        count, step, relu = rng.randint(1, 3), rng.choice([1, 1, 1, 2, 3, 5]), rng.random() < 0.5
        channels, outputs = (rng.choice([1, 3, 7, 16, 17, 33, 64, 70]) for _ in range(2))
        height, width = (rng.choice([1, 2, 3, 4, 5, 7, 13, 22, 37]) for _ in range(2))
        images = torch.randn(count, channels, height, width, generator=generator)
        weight = torch.randn(outputs, channels, size, size, generator=generator)
        bias = torch.randn(outputs, generator=generator) if rng.random() < 0.7 else None
        if rng.random() < 0.5:
            images, weight = (tensor.contiguous(memory_format=torch.channels_last) for tensor in (images, weight))
        options = {"padding": step, "dilation": step} if size == 3 else {"stride": step}
        expected = torch.conv2d(images, weight, bias, **options)
        tolerance = 1e-4 * float(expected.abs().max())
        packed = pack_weights(weight, bias, lanes)
        monkeypatch.setattr(torch, "get_num_threads", lambda: rng.randint(1, 4))
        output = winograd_conv2d(images, packed, outputs, size, step, relu, lanes)
        torch.testing.assert_close(output, expected.relu() if relu else expected, rtol=0, atol=tolerance)
        # Neither threads nor the other images of a batch change a bit.
        assert torch.equal(winograd_conv2d(images[-1:], packed, outputs, size, step, relu, lanes), output[-1:])


@pytest.mark.slow
def test_sanitizers_find_nothing(tmp_path, monkeypatch):
    sources = emulated.ROOT / "csrc"
    options = ["-std=c++17", "-O1", "-g1", "-fPIC", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
    # The other kernels come from the installed library.
    library = tmp_path / "watched.so"
    command = ["g++", *options, "-shared", sources / "winograd.cpp", "-Wl,--no-as-needed", _library.cpu._name]
    subprocess.run([*command, f"-Wl,-rpath,{Path(_library.cpu._name).parent}", "-o", library], check=True)
    monkeypatch.setenv(_library.OVERRIDE, str(library))
    result = emulated.run_watched(library, __file__, "-k", "odd_shapes")
    assert result.returncode == 0 and "3 passed" in result.stdout, result.stdout[-5000:] + result.stderr[-5000:]


def test_opcheck():
    packed = pack_weights(torch.randn(5, 3, 3, 3), None)
    torch.library.opcheck(torch.ops.zoofleet.winograd_conv2d, (torch.randn(2, 3, 6, 7), packed, 5, 3, 1, True, LANES))


def test_empty_batches_and_nan():
    packed = pack_weights(torch.ones(2, 3, 3, 3), None)
    assert winograd_conv2d(torch.zeros(0, 3, 14, 14), packed, 2).shape == (0, 2, 14, 14)
    assert winograd_conv2d(torch.full((1, 3, 2, 2), torch.nan), packed, 2, relu=True).isnan().all()


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda _: pack_weights(torch.ones(2, 3, 5, 5), None), "weight is"),
        (lambda _: pack_weights(torch.ones(2, 3, 3, 3), torch.ones(3)), "bias is"),
        (lambda _: pack_weights(torch.ones(2, 3, 3, 3), None, 5), "5 lanes"),
        (lambda packed: winograd_conv2d(torch.ones(1, 3, 4, 4).double(), packed, 2), "images are"),
        (lambda packed: winograd_conv2d(torch.ones(1, 9, 4, 4), packed, 2), "packed is"),
        (lambda packed: winograd_conv2d(torch.ones(1, 3, 4, 4), packed, 2, 3, 0), "step is 0"),
    ],
)
def test_invalid_arguments(call, message):
    with pytest.raises(InvalidArgumentError, match=message):
        call(pack_weights(torch.ones(2, 3, 3, 3), None))
