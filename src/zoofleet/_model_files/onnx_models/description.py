"""What is known about an ONNX model besides its graph."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from zoofleet._catalog.custom import Preprocessing
from zoofleet._catalog.onnx_recipe import OnnxRecipe
from zoofleet._model_files.label_files import Labels

__all__ = ["Description"]


@dataclass(frozen=True, slots=True)
class Description:
    """What a model's files or its user say about it. Unset fields are unknown.

    Attributes:
        recipe: what its outputs mean.
        preprocessing: how images become its input.
        labels: its class and keypoint names.
        activation: `sigmoid` for a multi-label classifier.
        doubts: why the files do not determine a field of the recipe or the preprocessing, by the field's name. The
            user must give these fields.
        notes: for the user, which files were read.
        proof: the file with the answers of the library that exported it. None if there is none.
        like: the weight set that a checkpoint implies. Not in the `repr`, which the names of models hash.
    """

    recipe: OnnxRecipe = field(default_factory=OnnxRecipe)
    preprocessing: Preprocessing = field(default_factory=Preprocessing)
    labels: Labels = field(default_factory=Labels)
    activation: str = ""
    doubts: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    proof: Path | None = None
    like: str = field(default="", repr=False)
