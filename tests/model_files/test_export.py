"""What `models export` does without the libraries, which `scripts/check-exports` runs it with."""

import json

import pytest

from zoofleet._catalog import ModelName
from zoofleet._model_files.checkpoints import fetch_checkpoint
from zoofleet._model_files.export import export_model, folder
from zoofleet._model_files.onnx_models import Description, fetch_onnx
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError


@pytest.fixture
def source(tmp_path):
    (source := tmp_path / "resnet").mkdir()
    (source / "config.json").write_text(json.dumps({"model_type": "resnet"}), "utf-8-sig")
    (source / "model.safetensors").write_bytes(b"weights")
    return source


def test_add_names_export_for_a_model_of_transformers(source, tmp_path):
    advice = "is a model of transformers; run 'zoofleet models export"
    with pytest.raises(InvalidArgumentError, match=advice):
        fetch_checkpoint(source, tmp_path, print)
    with pytest.raises(InvalidArgumentError, match=advice):
        fetch_onnx(ModelName.parse("onnx_classifier@a"), source, Description(), tmp_path, print)


def test_a_wrapped_checkpoint_may_still_fit_the_zoo(source, tmp_path):
    (source / "config.json").write_text(json.dumps({"model_type": "resnet", "auto_map": {}}))
    assert fetch_checkpoint(source, tmp_path, print).path == source / "model.safetensors"


def test_missing_packages_are_named(source, tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "find_spec", {"torch": 1, "safetensors": 1}.get)
    with pytest.raises(FailedPreconditionError, match="pip install transformers onnxscript"):
        export_model(source, tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_no_other_files_are_replaced(source):
    with pytest.raises(InvalidArgumentError, match="has other files"):
        export_model(source, source)


@pytest.mark.parametrize("config", ["{}", "[1]", "{"])
def test_other_configs_are_refused(source, tmp_path, config):
    (source / "config.json").write_text(config)
    with pytest.raises(InvalidArgumentError, match=r"config\.json"):
        export_model(source, tmp_path / "out")
