"""How an INT8 model is compared with its source, and what happens when its engine fails."""

import dataclasses
from types import SimpleNamespace

import pytest
import torch

from zoofleet._catalog import ModelName
from zoofleet._catalog.custom import CustomConfig
from zoofleet.errors import InternalError, InvalidWeightsError
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.engine.recovery import Recovery
from zoofleet.worker.plans import planner, search_client
from zoofleet.worker.plans.calibrated import PLAN
from zoofleet.worker.plans.quantization import _agreement
from zoofleet.worker.runtime.device.transfer import transfer_for

CONFIG = CustomConfig("default", "random", activation_ranges={"": {"Conv.0": [-1.5, 2.0]}})
NAME = dataclasses.replace(ModelName.pinned("resnet18", "0" * 64), custom=CONFIG)


def detections(*rows):
    """Rows of (left edge, label, score), each a box of 10 x 10."""
    left, labels, scores = torch.tensor(rows).reshape(-1, 3).T
    return {"boxes": left[:, None] + torch.tensor([0, 0, 10, 10]), "labels": labels, "scores": scores}


def test_agreement():
    one = detections((0, 1, 0.9), (20, 1, 0.9), (40, 1, 0.55), (60, 1, 0.9), (80, 1, 0.1))
    other = detections((1, 1, 0.9), (20, 2, 0.9), (40, 1, 0.45), (60, 1, 0.1))
    assert _agreement(one, other) == _agreement(other, one) == (3, 6)
    assert _agreement(one, detections()) == (0, 4)
    assert _agreement({"label_map": torch.eye(3)}, {"label_map": torch.zeros(3, 3)}) == (6, 9)
    assert _agreement({"scores": torch.tensor([0.4, 0.6])}, {"scores": torch.tensor([0.6, 0.4])}) == (0, 1)


def test_only_quantized_weights_need_the_newer_format():
    assert CustomConfig.from_json(CONFIG.to_json()) == CONFIG and '"format": 2' in CONFIG.to_json()
    plain = CustomConfig("default", "random").to_json()
    assert '"format": 1' in plain and "activation_ranges" not in plain


def test_a_failed_build_is_an_error_and_is_not_cached(tmp_path, monkeypatch):
    monkeypatch.setattr(search_client, "_COMMAND", ("false",))
    with pytest.raises(InvalidWeightsError, match=r"INT8 engine .* cannot be built"):
        planner.Planner(WorkerConfig(weights_cache=str(tmp_path))).load_int8(SimpleNamespace(name=NAME))
    assert not list(tmp_path.rglob("entry.json"))


def test_a_failed_forward_pass_does_not_fall_back_to_float():
    taken = SimpleNamespace(batch=[SimpleNamespace(runner=SimpleNamespace(name=NAME), plan=PLAN)])
    error = InternalError("the engine failed")
    assert Recovery(transfer_for(torch.device("cpu")), None, None, None).reason(taken, error) is error
