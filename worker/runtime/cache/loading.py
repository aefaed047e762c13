"""Builds a model, loads its weights and wraps it in a runner."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Iterator
from typing import Any, Final

import torch
from PIL import Image
from safetensors.torch import load_file
from torch import Tensor, nn

from zoofleet._catalog import ModelName
from zoofleet._catalog.spec import spec_of
from zoofleet._wire.kinds import TaskKind, kind_of
from zoofleet.errors import UnimplementedError
from zoofleet.models import get_model, get_model_weights, transforms
from zoofleet.models._custom import load_custom
from zoofleet.models._loading import load_model
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.runtime.cache.weights_cache import FILE, WeightsCache
from zoofleet.worker.runtime.onnx import process
from zoofleet.worker.runtime.onnx.runners import onnx_runner
from zoofleet.worker.runtime.runners.embedding import expose_embedding
from zoofleet.worker.runtime.runners.plan import EXACT
from zoofleet.worker.runtime.runners.runner import Runner
from zoofleet.worker.runtime.runners.task_runners import published, runner_type

__all__ = ["expected_bytes", "loading_stream", "make_runner", "memory_bytes", "runner_of", "warm_up"]

_BLANK_SIDE: Final = 64
"""Side in pixels of the blank warm-up images. RAFT and the presets enlarge them to the size that they need."""

_rng_lock: Final = threading.Lock()


def make_runner(name: ModelName, device: torch.device, config: WorkerConfig) -> Runner[Any]:
    """Build a model and make it ready to run. This takes seconds, or minutes if its weights must be downloaded.

    Random weights are drawn from seed 0, so that all workers host the same model. Custom weights must be in the cache.

    Raises:
        WeightsUnavailableError, InvalidWeightsError: the published weights cannot be fetched, or are not the model's.
        UnimplementedError: the model is an INT8 model and the device is not the CPU.
    """
    name = _described(name, config)
    return _LOADERS[spec_of(name).source](name, device, config)


def _from_zoo(name: ModelName, device: torch.device, config: WorkerConfig) -> Runner[Any]:
    return runner_of(name, _build(name, device), device, config)


def _from_checkpoint(name: ModelName, device: torch.device, config: WorkerConfig) -> Runner[Any]:
    assert name.custom is not None  # noqa: S101 - it was read from the file
    state = load_file(WeightsCache(config).folder(name) / FILE)
    return runner_of(name, load_custom(name.builder, name.custom, state), device, config)


def _from_onnx(name: ModelName, device: torch.device, config: WorkerConfig) -> Runner[Any]:
    return onnx_runner(name, WeightsCache(config).folder(name) / FILE, device, config)


_LOADERS: Final = {"zoo": _from_zoo, "checkpoint": _from_checkpoint, "onnx": _from_onnx}


def expected_bytes(name: ModelName, device: torch.device, config: WorkerConfig) -> int:
    """Estimate the device memory of a model that was never loaded. An ONNX model must be in the cache."""
    spec = spec_of(name)
    if spec.source != "onnx":
        return spec.weight_bytes
    return process.expected_bytes(WeightsCache(config).size(name), device)


def _described(name: ModelName, config: WorkerConfig) -> ModelName:
    return WeightsCache(config).described(name) if name.is_custom and name.custom is None else name


def runner_of(name: ModelName, module: nn.Module, device: torch.device, config: WorkerConfig) -> Runner[Any]:
    """Put a model that is in the host's memory on the device, and make it ready to run."""
    name = _described(name, config)
    preset = transforms.preset(published(name).transforms)()
    if kind_of(name) in (TaskKind.CLASSIFY, TaskKind.CLASSIFY_CLIP):
        expose_embedding(module)
    with loading_stream(device):
        return runner_type(name)(name, module.eval().requires_grad_(False).to(device), preset, device, config)


@contextlib.contextmanager
def loading_stream(device: torch.device) -> Iterator[None]:
    """Run the block on a separate CUDA stream for moving models, then wait for that stream. No effect on a CPU."""
    if device.type != "cuda":
        yield
        return
    torch.cuda.set_device(device)  # leaving a stream would otherwise create a context on GPU 0
    stream = _stream_of(device)
    with torch.cuda.stream(stream):
        yield
    stream.synchronize()


@functools.cache
def _stream_of(device: torch.device) -> torch.cuda.Stream:
    """Return one stream for all loads: torch reuses a freed block only on the stream that allocated it."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


def warm_up(runner: Runner[Any]) -> None:
    """Run a model once, on one item of small blank images."""
    options = runner.default_options()
    images = [Image.new("RGB", (_BLANK_SIDE, _BLANK_SIDE))] * runner.window(options).size
    prepared = runner.prepare(images, options)
    with torch.inference_mode():
        runner.forward([prepared], EXACT)


def _build(name: ModelName, device: torch.device) -> nn.Module:
    arguments = dict(runner_type(name).builder_arguments)
    if name.info.task == "quantization":
        if device.type != "cpu":
            raise UnimplementedError(f"{name} is an INT8 model, which runs on the CPU only, not on {device}")
        arguments["quantize"] = True
    if name.weights_info is not None:
        return load_model(name.builder, get_model_weights(name.builder).named(name.weights), **arguments)
    # Random weights come from torch's global generator, so build one model at a time.
    with _rng_lock, torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return get_model(name.builder, weights=None, **arguments, progress=False)


def memory_bytes(runner: Runner[Any]) -> int:
    """Return the bytes of a model's parameters and buffers, including packed INT8 weights."""
    state = runner.module.state_dict()
    return sum(value.numel() * value.element_size() for value in state.values() if isinstance(value, Tensor))
