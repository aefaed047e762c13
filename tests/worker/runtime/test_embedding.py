"""A classifier's embedding is the input of its last layer."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

from zoofleet import _catalog
from zoofleet._catalog import ModelName
from zoofleet.models._loading import empty_model
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.runtime.cache.loading import make_runner, runner_of
from zoofleet.worker.runtime.runners.embedding import expose_embedding
from zoofleet.worker.runtime.runners.plan import EXACT

CPU = torch.device("cpu")
CONFIG = WorkerConfig(device="cpu")


def runner_for(builder):
    return make_runner(ModelName.parse(f"{builder}@random"), CPU, CONFIG)


def classify(runner, color="teal", **given):
    options = runner.default_options(**given)
    image = Image.new("RGB", (64, 48), color)
    prepared = runner.prepare([image] * runner.window(options).size, options)
    with torch.inference_mode():
        (raw,) = runner.forward([prepared], EXACT)
    return runner.finish(prepared, raw, options)


@pytest.fixture(scope="module")
def resnet():
    return runner_for("resnet18")


@pytest.mark.slow
def test_every_classifier_exposes_the_layer_that_gives_its_logits():
    builders = [name for name, info in _catalog.builders().items() if info.task in ("classification", "video")]
    assert len(builders) > 80
    for builder in builders:
        arguments = {"init_weights": False} if builder in ("googlenet", "inception_v3") else {}
        model = expose_embedding(empty_model(builder, num_classes=13, **arguments))
        ((name, layer),) = [each for each in model.named_modules() if each[1]._forward_pre_hooks]
        assert len(layer.weight) == 13 and "aux" not in name.lower(), builder


def test_the_last_layer_turns_the_embedding_into_the_scores(resnet):
    found = classify(resnet, embed=True)
    assert found.embedding.shape == (512,) and found.embedding.dtype == np.float32
    fc = resnet.module.fc
    scores = nn.functional.linear(torch.from_numpy(found.embedding.copy()), fc.weight, fc.bias).softmax(0)
    np.testing.assert_allclose(scores[found.labels], found.scores, rtol=1e-4)
    assert classify(resnet).embedding is None


def test_a_normalized_embedding_has_unit_length_and_zeros_stay_zeros(resnet):
    raw, unit = (classify(resnet, embed=True, normalize=normalize).embedding for normalize in (False, True))
    np.testing.assert_allclose(unit, raw / np.linalg.norm(raw), rtol=1e-5)
    options = resnet.default_options(embed=True, normalize=True)
    for value, expected in ((0.0, 0.0), (1e-30, 0.5), (1e30, 0.5)):
        found = resnet.finish(None, {"scores": torch.ones(1), "embedding": torch.full((4,), value)}, options)
        assert found.embedding.dtype == np.float32 and found.embedding.tolist() == [expected] * 4


def test_a_convolutional_head_gives_the_mean_over_positions():
    runner, maps = runner_for("squeezenet1_1"), []
    runner.module.features.register_forward_hook(lambda _module, _given, output: maps.append(output))
    np.testing.assert_allclose(classify(runner, embed=True).embedding, maps[0].mean((0, 2, 3)), rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("builder", "options", "size"),
    [
        ("quantized_shufflenet_v2_x0_5", {}, 1024),
        ("quantized_googlenet", {}, 1024),
        ("quantized_mobilenet_v3_large", {}, 1280),
        ("r3d_18", {"num_frames": 2}, 512),
        ("s3d", {}, 1024),
    ],
)
def test_quantized_and_clip_classifiers_give_float_vectors(builder, options, size):
    embedding = classify(runner_for(builder), embed=True, **options).embedding
    assert embedding.shape == (size,) and embedding.dtype == np.float32 and np.isfinite(embedding).all()


def test_threads_get_their_own_embeddings_also_after_a_reload(resnet):
    again = runner_of(resnet.name, resnet.module, CPU, CONFIG)  # as when it returns from the host's memory
    colors = ["red", "blue"]
    alone = [classify(resnet, color, embed=True).embedding for color in colors]
    with ThreadPoolExecutor(2) as pool:
        together = list(pool.map(lambda color: classify(again, color, embed=True).embedding, colors * 2))
    np.testing.assert_allclose(together, alone * 2, rtol=1e-4, atol=1e-6)
    assert not np.allclose(*alone)
