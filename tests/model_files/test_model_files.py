"""A model's files decide its builder and its name."""

import json
import zipfile

import numpy as np
import onnx
import pytest
import typer
from tests.support import onnx_graphs as graphs

from zoofleet._catalog import ModelName
from zoofleet._cli.model_arguments import is_source
from zoofleet._model_files.identify import identify
from zoofleet._outputs.updates.identity import unversioned
from zoofleet.errors import InvalidArgumentError

TIMM = {"input_size": [3, 224, 224], "mean": [0.5] * 3, "std": [0.5] * 3}


@pytest.fixture
def found(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda location: identify(str(location), tmp_path_factory.mktemp("download"), lambda *_: None)


def save(folder, config, weights=b"weights"):
    folder.mkdir(exist_ok=True)
    (folder / "model.safetensors").write_bytes(weights)
    (folder / "config.json").write_text(json.dumps(config))
    return folder


@pytest.mark.parametrize(
    ("config", "builder"),
    [
        ({"architecture": "resnet18", "pretrained_cfg": TIMM}, "resnet18"),
        ({"architecture": "resnet18", "pretrained_cfg": TIMM, "global_pool": "max"}, ""),
        ({"architecture": "mobilenetv3_large_100", "pretrained_cfg": TIMM}, ""),
        ({"model_type": "resnet"}, ""),
    ],
)
def test_any_changed_file_changes_the_name(found, tmp_path, config, builder):
    folder = tmp_path / "Größe_v2 (final)"
    first = found(save(folder, config))
    assert (first.builder, first.can_export) == (builder, True)
    assert first.name.startswith("gr-e_v2-final-") and ModelName.parse(f"resnet18@{first.name}").is_custom
    assert found(save(folder, config).name) == first
    others = [found(save(folder, config, b"retrained")), found(save(folder, config | {"label_names": ["a", "b"]}))]
    assert len({each.name for each in (first, *others)}) == 3
    assert len({unversioned(each.name) for each in (first, *others)}) == 1
    twins = [found(save(tmp_path / name, config).name).name for name in ("猫", "犬")]
    assert len(set(map(unversioned, twins))) == 2


def test_external_data_is_part_of_the_name(found, tmp_path):
    names = set()
    for value in (1.0, 2.0):
        model = onnx.load_from_string(graphs.yolo())
        model.graph.initializer.append(onnx.numpy_helper.from_array(np.full(9, value), "weight"))
        onnx.helper.set_model_props(
            model,
            {"task": "detect", "imgsz": "[64, 64]", "stride": "32", "end2end": "False", "names": "{0: 'a', 1: 'b'}"},
        )
        (tmp_path / "blob").unlink(missing_ok=True)
        onnx.save(model, "best.onnx", save_as_external_data=True, location="blob", size_threshold=0)
        assert found("best.onnx").builder == "onnx_detector"
        names.add(found("best.onnx").name)
    assert len(names) == 2


def test_what_the_files_do_not_tell_is_asked_for(found, tmp_path):
    (tmp_path / "plain.onnx").write_bytes(graphs.classifier())
    save(tmp_path / "run", {"architecture": "resnet18", "pretrained_cfg": TIMM})
    (tmp_path / "run/model.pth").write_bytes(b"not the file that config.json describes")
    for name in ("plain.onnx", "run/model.pth"):
        with pytest.raises(InvalidArgumentError, match=f"zoofleet models add BUILDER@NAME {name}"):
            found(name)
    with zipfile.ZipFile("best.pt", "w") as archive:
        archive.writestr("best/data.pkl", b"\x80\x02cultralytics.nn.tasks\nDetectionModel\n")
    with pytest.raises(InvalidArgumentError, match=r"yolo export model=best\.pt format=onnx"):
        found("best.pt")


@pytest.mark.usefixtures("found")
def test_a_name_wins_over_a_folder_and_a_missing_file_is_named(tmp_path):
    for name in ("resnet18", "mine"):
        (tmp_path / name).mkdir()
    assert [is_source(each) for each in ("resnet18", "./resnet18", "mine", "resnet81")] == [False, True, True, False]
    assert not is_source("resnet18@my.pt")
    with pytest.raises(typer.BadParameter, match=r"write hf://timm/resnet18\.a1_in1k"):
        is_source("timm/resnet18.a1_in1k")
    with pytest.raises(typer.BadParameter, match=r"no model file or folder 'best\.pt'"):
        is_source("best.pt")
