"""A stage reads and writes the caller's arrays in place, and no run affects the arrays of another."""

from itertools import product

import numpy as np
import pytest

from zoofleet.models.ops import _library
from zoofleet.worker.runtime.onnx.kernels import stage
from zoofleet.worker.runtime.onnx.kernels.library import Library
from zoofleet.worker.runtime.onnx.kernels.operators import Concat, Elementwise, Slice

CHANNELS = {"x": 8, "y": 8, "double": 8, "sum": 8, "joined": 16, "tail": 4, "last": 4}


@pytest.mark.parametrize("group_floats", [1, 10**6])
@pytest.mark.parametrize("joined", [("double", "sum"), ("x", "sum"), ("x", "y")])
@pytest.mark.parametrize("outputs", ["last", "joined last", "joined tail", "sum joined", "double tail"])
def test_runs_with_changing_layouts_leave_earlier_arrays_alone(outputs, joined, group_floats, monkeypatch):
    monkeypatch.setattr(stage, "_GROUP_FLOATS", group_floats)
    operators = [
        Elementwise("x", "double", factor=2.0),
        Elementwise("double", "sum", term="y"),
        Concat(joined, "joined"),
        Slice(("joined",), "tail", 12),
        Elementwise("tail", "last", term=1.0),
    ]
    tested = stage.Stage(Library(_library.cpu._name), operators, CHANNELS, outputs.split(), {})
    workspace, random, kept = stage.Workspace(), np.random.default_rng(0), []
    for order, lends in product("CFC", (False, True)):
        x, y = (np.array(random.integers(99, size=(2, 3, 5, 8)), np.float32, order=order) for _ in range(2))
        wanted = {"x": x.copy(), "y": y.copy(), "double": 2 * x, "sum": 2 * x + y}
        whole = np.concatenate([wanted[name] for name in joined], axis=3)
        wanted |= {"joined": whole, "tail": whole[..., 12:], "last": whole[..., 12:] + 1}
        found = tested.run(workspace, [x, y], None, lends=lends)
        kept += [(x, wanted["x"]), (y, wanted["y"])]
        kept += zip(map(np.copy, found) if lends else found, map(wanted.get, tested.outputs), strict=True)
    for array, expected in kept:
        np.testing.assert_array_equal(array, expected, strict=True)
