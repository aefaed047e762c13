"""Models have torchvision's child modules, so that slices such as `children()[:-1]` give the same features."""

import json
import pickle
from pathlib import Path

import pytest
import torch
from torch import nn

from zoofleet.models import get_model, get_model_builder
from zoofleet.models.swin_transformer import SwinTransformer

CHILDREN = json.loads((Path(__file__).parents[1] / "data/zoo/children.json").read_text())
WITH_BACKBONE = ("rcnn", "ssd", "retinanet", "fcos", "fcn", "deeplab", "lraspp")


@pytest.mark.slow
@pytest.mark.parametrize("name", CHILDREN)
def test_the_children_are_torchvisions(name):
    options = {"weights_backbone": None} if any(word in name for word in WITH_BACKBONE) else {}
    with torch.device("meta"):
        model = get_model_builder(name)(**options)
    # RAFT's correlation block has no parameters, and is no module here.
    assert [each for each, _ in model.named_children()] == [each for each in CHILDREN[name] if each != "corr_block"]


@pytest.mark.slow
@torch.no_grad()
def test_swin_without_its_head_gives_pooled_features():
    model, images = get_model("swin_t").eval(), torch.randn(2, 3, 64, 64)
    features = nn.Sequential(*list(model.children())[:-1])(images)
    assert features.shape == (2, 768)
    torch.testing.assert_close(model.head(features), model(images))


@torch.no_grad()
def test_a_swin_that_an_earlier_release_has_pickled_still_runs():
    model, images = SwinTransformer([4, 4], 16, [2], [2], [4, 4], num_classes=3).eval(), torch.randn(1, 3, 32, 32)
    expected = model(images)
    del model.permute, model.avgpool, model.flatten
    assert torch.equal(pickle.loads(pickle.dumps(model))(images), expected)
