"""The INT8 form of a classifier: the zoo's own layout of it, with the float model's weights rounded.

The scales of its activations are measured on drawn pictures. The published INT8 weights are other models, which clients
ask for by their own names.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from zoofleet import _catalog
from zoofleet._catalog import ModelName
from zoofleet.models import get_model, quantization
from zoofleet.models.quantization._quantizable import without_expected_warnings
from zoofleet.worker.plans.engines.base import Engine, Run, Source
from zoofleet.worker.runtime.runners.embedding import expose_embedding

__all__ = ["Int8Engine", "int8_builder"]


def int8_builder(model: ModelName) -> str | None:
    """Return the name of the builder of a float model's INT8 form. None where the zoo has none."""
    name = f"quantized_{model.builder}"
    return name if name in _catalog.builders() else None


class Int8Engine(Engine):
    """Runs a whole classifier in its INT8 form. It must be built from a model whose batch norms are not folded."""

    has_package = True

    def build(self, source: Source, package: Path) -> None:
        """Calibrate the INT8 form, and write its state to a file that is named after its builder."""
        builder = int8_builder(source.model)
        assert builder is not None  # noqa: S101 - INT8 is no candidate otherwise
        package.mkdir()
        form: Any = get_model(builder, weights=None, quantize=False, progress=False)
        # Auxiliary heads, which are used in training only, may stand on either side.
        state = {name: value for name, value in source.module.state_dict().items() if name in form.state_dict()}
        missing, _ = form.load_state_dict(state, strict=False)
        if lost := [name for name in missing if not name.lower().startswith("aux")]:
            raise RuntimeError(f"{builder} has weights that the model lacks, such as {lost[0]}")
        with without_expected_warnings():
            quantization.convert(form.eval(), source.calibration())
            torch.save(form.state_dict(), package / f"{builder}.pt")

    def load(self, module: Callable[[], nn.Module], package: Path, threads: int) -> Run:
        """Return the INT8 form."""
        (file,) = package.iterdir()
        # What is drawn, and replaced, must not move the generator that others draw from.
        with torch.random.fork_rng(devices=[]), without_expected_warnings():
            form = get_model(file.stem, weights=None, quantize=True, progress=False)
            form.load_state_dict(torch.load(file, weights_only=True))
        return expose_embedding(form.eval())
