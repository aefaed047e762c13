"""What `add` reads from a graph and appends to it, without its child processes."""

import dataclasses

import numpy as np
import onnxruntime
import pytest
import torch
from tests.support.onnx_text import KERNEL, LINEAR, ONE_LOGIT, fixed, graph, rows

from zoofleet._catalog.custom import CustomConfig, Preprocessing
from zoofleet._catalog.onnx_recipe import OnnxRecipe
from zoofleet.errors import InvalidArgumentError
from zoofleet.worker.runtime.onnx import graph_check, stored
from zoofleet.worker.runtime.onnx.adaptation import Adaptation


@pytest.fixture
def adapt(tmp_path):
    """Return the adaptation of a file, and the adapted graph's output for a blue image."""

    def run(**request):
        report = graph_check._check(tmp_path, {"embedding_name": "", "finds_embedding": False} | request)
        session = onnxruntime.InferenceSession(stored.read_graph(tmp_path / stored.CHECKED))
        blue = np.zeros((1, 3, 64, 64), np.float32)
        blue[:, 2] = 1
        (image,) = session.get_inputs()
        outputs = (torch.tensor(each).float() for each in session.run(None, {image.name: blue}))
        return dict(zip(report["outputs"], outputs, strict=True)), report | {"trial_size": (64, 64)}

    def adapt(data, convention, *categories):
        (tmp_path / "upload").write_bytes(data)
        outputs, report = run()
        config = CustomConfig("acme", "", categories, onnx=OnnxRecipe(convention), preprocessing=Preprocessing(64))
        adaptation = Adaptation(outputs, config, report)
        (output,) = run(steps=dataclasses.asdict(adaptation.steps))[0].values()
        return adaptation, output.numpy()

    return adapt


@pytest.mark.parametrize(
    "ending",
    [
        "n = Neg(z) e = Exp(n) s = Add(one, e) y = Div(one, s)",
        "n = Neg(z) e = Exp(n) s = Add(e, one) y = Reciprocal(s)",
        "a = Sigmoid(z) b = Sigmoid(z) s = Add(a, b) y = Div(s, two)",
        "a = Sigmoid(z) b = Sigmoid(z) y = Max(a, b)",
    ],
    ids=["division", "reciprocal", "ensemble", "maximum"],
)
def test_other_forms_of_a_sigmoid_are_not_applied_twice(adapt, ending):
    adaptation, scores = adapt(graph("y", f"{LINEAR} {ending}", w=ONE_LOGIT, one=1, two=2), "logits", "good", "bad")
    assert adaptation.config.onnx.outputs == "probabilities"
    assert scores[0] == pytest.approx([0.9997, 0.0003], abs=1e-4)


GRID = [0.2, -0.1, 1.3, 1.3, 0.9, 0.9]


@pytest.mark.parametrize(
    ("data", "convention", "message"),
    [
        (graph("y", f"{LINEAR} p = Sigmoid(z) y = Mul(p, all)", w=np.eye(3), all=100), "logits", "rescales a sigmoid"),
        (graph("y", "z = Conv(x, w) p = Sigmoid(z) y = Sub(p, one)", w=KERNEL, one=1), "label-map", "rescales"),
        (fixed(y=rows((300, 6), [10, 10, 40, 40, 0.9, 0], fill=0)), "yolo", "rows have labels"),
        (fixed(y=rows((85, 6), GRID)), "yolox", "neither pixels nor offsets"),
        (fixed(y=rows((85, 6), GRID)), "yolo", "neither pixels nor offsets"),
    ],
    ids=["percentages", "a shifted mask", "final rows of one class", "another grid", "another grid as pixels"],
)
def test_look_alikes_are_refused(adapt, data, convention, message):
    with pytest.raises(InvalidArgumentError, match=message):
        adapt(data, convention, "nut")


def test_a_decoded_yolox_is_not_decoded_again(adapt):
    _, columns = adapt(fixed(y=rows((84, 6), [25, 25, 30, 30, 0.9, 0.9])), "yolox", "nut")
    assert columns[0, :, 0] == pytest.approx([25, 25, 30, 30, 0.81])


def test_boxes_and_scores_on_one_integer_scale_get_a_note(adapt):
    body = "s = Constant<value_ints = [1, 6, 2048]>() z = Reshape(x, s) "
    body += "q = QuantizeLinear(z, scale) y = DequantizeLinear(q, scale)"
    adaptation, _ = adapt(graph("y", body, scale=2.5), "yolo", "bolt", "nut")
    assert "quantized on one scale" in adaptation.notes[0]


def test_a_binary_mask_needs_only_the_name_of_its_foreground(adapt):
    adaptation, _ = adapt(
        graph("bool[1, 1, 64, 64] y", "z = Conv(x, w) y = Greater(z, t)", w=KERNEL, t=0), "label-map", "rust"
    )
    assert adaptation.config.categories == ("__background__", "rust")


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ("int64[N, H, W] pixel_mask", np.ones((1, 64, 64))),
        ("int64[N, 8, 8] pixel_mask", np.ones((1, 8, 8))),
        ("float[N, 2] im_shape", np.array([[64, 64]])),
    ],
    ids=["mask", "fixed mask", "sizes"],
)
def test_a_second_input_that_follows_from_the_image(adapt, second, expected):
    data = graph("y", f"y = Cast<to = 1>({second.split()[-1]})", f"{second}, float[N, 3, 64, 64] x")
    assert np.array_equal(adapt(data, "tensors")[1], expected)


def test_sizes_in_an_unknown_order_are_not_guessed(adapt):
    with pytest.raises(InvalidArgumentError, match="2 inputs"):
        adapt(graph("y", "y = Identity(size)", "float[N, 3, 32, 64] x, float[N, 2] size"), "tensors")


def test_int32_pixels_are_bytes(adapt):
    data = graph("y", "f = Cast<to = 1>(u) y = ReduceMax<axes = [1, 2], keepdims = 0>(f)", "int32[1, 64, 64, 3] u")
    assert adapt(data, "tensors")[1].tolist() == [[0, 0, 255]]


def test_one_row_in_the_trial_is_not_taken_for_the_batch(adapt):
    body = f"{LINEAR} bright = Greater(z, high) all = NonZero(bright) y = Transpose(all)"
    adaptation, found = adapt(graph("int64[K, 2] y", body, "float[N, 3, 64, 64] x", w=np.eye(3), high=0.5), "tensors")
    assert adaptation.is_single and found.tolist() == [[[0, 2]]]


def test_recurrent_layers_run(adapt):
    body = "columns = ReduceMean<axes = [2], keepdims = 0>(x) steps = Transpose<perm = [2, 0, 1]>(columns) "
    body += "states = LSTM<hidden_size = 1>(steps, w, r) y = Transpose<perm = [2, 0, 1, 3]>(states)"
    assert adapt(graph("y", body, w=np.ones((1, 4, 3)), r=np.ones((1, 4, 1))), "tensors")[1].shape == (1, 64, 1, 1)
