"""Post-training INT8 quantization in eager mode."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, Literal

import torch
from torch import Tensor
from torch.ao import quantization
from torch.ao.quantization import QConfig, QuantStub

from zoofleet.errors import FailedPreconditionError, InvalidArgumentError
from zoofleet.models._registry import load_published
from zoofleet.models._weights import WeightsEnum
from zoofleet.models.quantization._quantizable import Quantizable, without_expected_warnings

__all__ = ["Layout", "convert", "quantized"]

Layout = Literal["fbgemm", "qnnpack"]
"""How INT8 weights are scaled, named after the PyTorch engine that uses the scheme.

"fbgemm" has one scale per output channel, and "qnnpack" has one scale per weight tensor.
"""

# For each INT8 weight scheme ("fbgemm" or "qnnpack"), the PyTorch engines that can run it, in order of preference:
# first those designed for its value ranges, fastest first. The first engine that this CPU supports is used. x86 and
# fbgemm need AVX2; ARM has qnnpack and, in some builds, onednn.
_ENGINES: Final = {
    "fbgemm": ("x86", "fbgemm", "onednn", "qnnpack"),
    "qnnpack": ("qnnpack", "onednn", "x86", "fbgemm"),
}
_engine_lock = threading.Lock()


def convert(model: Quantizable, batches: Iterable[Tensor], *, backend: str | None = None) -> None:
    """Quantize a float model to INT8 in place, calibrating the activation scales on sample images.

    Args:
        model: a model built with `quantize=False`, usually with trained weights. Afterward, it is in eval mode, runs on
            the CPU, and still takes and returns float tensors. It is unusable if a calibration batch raises an error.
        batches: calibration images, a few hundred in total and typical of the real inputs: float (N, 3, H, W),
            normalized with the weights' transforms.
        backend: the quantization engine (x86, fbgemm, qnnpack or onednn), which determines the value ranges and
            kernels; None picks the best one for this CPU.

    Raises:
        InvalidArgumentError: the model is not from this package, `batches` is empty, or the engine is unknown.
        FailedPreconditionError: the model is INT8 already, or this processor or build of PyTorch lacks the engine.
    """
    if not isinstance(model, Quantizable):
        raise InvalidArgumentError(
            f"{type(model).__name__} cannot be quantized; build it with zoofleet.models.quantization, quantize=False"
        )
    if not isinstance(model.quant, QuantStub):
        raise FailedPreconditionError(f"this {type(model).__name__} is already INT8")
    engine = _engine("fbgemm", backend)
    remaining = iter(batches)
    first = next(remaining, None)
    if first is None:
        raise InvalidArgumentError("calibration takes at least one batch of images, got none")
    _prepare(model, quantization.get_default_qconfig, engine, is_qat=False)
    with torch.no_grad():
        model(first)
        for batch in remaining:
            model(batch)
    _pack(model, engine)


def quantized(layout: Layout, *, trained_rounding: bool = False) -> Callable[..., None]:
    """Return a function that loads weights into a newly built model, and converts it to INT8 if `quantize` is set.

    Args:
        layout: the layout of the published INT8 weights. Random weights use it too, unless a backend is given.
        trained_rounding: whether the published file is a float checkpoint from quantization-aware training (QAT),
            instead of INT8 weights.

    Returns:
        A step for the `finish` argument of `register_model`.
    """

    def finish(
        model: Quantizable,
        *,
        weights: WeightsEnum | None = None,
        progress: bool = True,
        quantize: bool = False,
        backend: str | None = None,
    ) -> None:
        """Load weights, if any, and convert the model in place if asked to.

        Args:
            model: the float model.
            weights: INT8 weights if `quantize` is True, otherwise float weights.
            progress: write a progress line to stderr while the weights are downloaded.
            quantize: convert to INT8; the model is then in eval mode and runs on the CPU.
            backend: the quantization engine (x86, fbgemm, qnnpack or onednn); None picks the best one for the weights'
                layout and this CPU.

        Raises:
            WeightsUnavailableError: neither the cache nor the URL, checkout or mirror has the file.
            InvalidWeightsError: the file is not the published one, contains code, or does not match the model.
            InvalidArgumentError: the engine is unknown.
            FailedPreconditionError: this processor or build of PyTorch lacks the engine.
        """
        if not quantize:
            load_published(model, weights=weights, progress=progress)
            return
        engine = _engine(layout, backend)
        if trained_rounding:
            # The published file comes from quantization-aware training (QAT), and holds float weights and quantization
            # scales. Insert the QAT modules, load the file, and only then convert to INT8. Without weights, the scales
            # stay 1, as in torchvision.
            _prepare(model, quantization.get_default_qat_qconfig, backend or layout, is_qat=True)
            load_published(model, weights=weights, progress=progress)
            _pack(model, engine)
            return
        _prepare(model, _whole_range_qconfig, backend or layout, is_qat=False)
        if weights is None:
            # Without weights to provide the activation scales, calibrate them on one random image. torchvision uses the
            # same 299 x 299 size for every model, so the same seed gives the same scales.
            with torch.no_grad():
                model(torch.rand(1, 3, 299, 299, device="cpu"))
        _pack(model, engine)
        with _packing_for(engine):
            load_published(model, weights=weights, progress=progress)

    return finish


def _engine(layout: Layout, backend: str | None) -> str:
    """Return the INT8 engine named by `backend`, or by default the best one for the weight format and this CPU."""
    known = _ENGINES[layout]
    choices = [engine for engine in known if engine in torch.backends.quantized.supported_engines]
    if backend is None and choices:
        return choices[0]
    if backend is not None and backend not in known:
        raise InvalidArgumentError(f"backend must be one of {', '.join(sorted(known))}, got {backend!r}")
    if backend not in choices:
        raise FailedPreconditionError(
            f"PyTorch cannot run INT8 with {backend or 'any engine'} on this processor; "
            f"it has {', '.join(choices) or 'none of ' + ', '.join(sorted(known))}"
        )
    return backend


def _whole_range_qconfig(backend: str) -> QConfig:
    """Return the quantization settings that the published INT8 weights were made with.

    Activations use 7 bits, scaled to the minimum and maximum seen in calibration. Weights have one scale per tensor for
    the qnnpack backend, and one per channel otherwise.
    """
    weight = (
        quantization.default_weight_observer
        if backend == "qnnpack"
        else quantization.default_per_channel_weight_observer
    )
    return QConfig(activation=quantization.default_observer, weight=weight)  # type: ignore[no-untyped-call]


def _prepare(model: Quantizable, qconfig: Callable[[str], QConfig], backend: str, *, is_qat: bool) -> None:
    """Prepare a float model for INT8 conversion in place: fuse its layers, and insert observers of value ranges.

    If `is_qat` is true, insert the fake quantization modules of quantization-aware training instead.
    """
    model.to("cpu").train(is_qat)
    with without_expected_warnings():
        model.fuse_model(is_qat)
        model.qconfig = qconfig(backend)  # type: ignore[assignment]
        if is_qat:
            quantization.prepare_qat(model, inplace=True)  # type: ignore[no-untyped-call]
        else:
            quantization.prepare(model, inplace=True)  # type: ignore[no-untyped-call]


def _pack(model: Quantizable, engine: str) -> None:
    """Convert a model that `_prepare` has prepared to INT8 in place, with its weights packed for `engine`."""
    model.eval()
    with _packing_for(engine):
        quantization.convert(model, inplace=True)  # type: ignore[no-untyped-call]


@contextmanager
def _packing_for(engine: str) -> Iterator[None]:
    """Make `engine` PyTorch's quantization engine within the block, under a lock because the setting is process-wide.

    INT8 layers that are created or loaded in the block store their weights in this engine's format, and keep using the
    engine afterward.
    """
    with _engine_lock, without_expected_warnings():
        before = torch.backends.quantized.engine
        torch.backends.quantized.engine = engine
        try:
            yield
        finally:
            torch.backends.quantized.engine = before
