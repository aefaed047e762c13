"""Runs a float classifier in INT8, by loading its weights into the zoo's quantized architecture.

Activation scales are calibrated on synthetic images. The zoo's published INT8 weights are not used here: they are
separate models, which clients request by name.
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
from zoofleet.worker.plans.engines.base import Engine, Forward, Source
from zoofleet.worker.runtime.runners.embedding import expose_embedding

__all__ = ["Int8Engine", "int8_builder"]


def int8_builder(model: ModelName) -> str | None:
    """Return the name of the zoo's quantized builder for a float model, or None if there is none."""
    name = f"quantized_{model.builder}"
    return name if name in _catalog.builders() else None


class Int8Engine(Engine):
    """Runs a whole classifier in its INT8 form. It must be built from a model whose batch norms are not folded."""

    has_package = True

    def build(self, source: Source, package: Path) -> None:
        """Calibrate the INT8 form, and write its state to a file that is named after its builder."""
        builder = int8_builder(source.model)
        assert builder is not None  # noqa: S101 - otherwise INT8 is not a candidate
        package.mkdir()
        form: Any = get_model(builder, weights=None, quantize=False, progress=False)
        # Either model may have auxiliary heads that the other lacks. They are used only in training.
        state = {name: value for name, value in source.module.state_dict().items() if name in form.state_dict()}
        missing, _ = form.load_state_dict(state, strict=False)
        if lost := [name for name in missing if not name.lower().startswith("aux")]:
            raise RuntimeError(f"{builder} has weights that the model lacks, such as {lost[0]}")
        with without_expected_warnings():
            quantization.convert(form.eval(), source.calibration())
            torch.save(form.state_dict(), package / f"{builder}.pt")

    def load(self, module: Callable[[], nn.Module], package: Path, threads: int) -> Forward:
        """Load the calibrated INT8 model from the package."""
        (file,) = package.iterdir()
        # Building the model initializes random weights, which must not advance the global random generator.
        with torch.random.fork_rng(devices=[]), without_expected_warnings():
            form = get_model(file.stem, weights=None, quantize=True, progress=False)
            form.load_state_dict(torch.load(file, weights_only=True))
        return expose_embedding(form.eval())
