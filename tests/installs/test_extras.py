"""No extra installs both builds of ONNX Runtime, which overwrite each other."""

import tomllib
from pathlib import Path

from packaging.requirements import Requirement

EXTRAS = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]["optional-dependencies"]


def packages(extra):
    found = set()
    for each in map(Requirement, EXTRAS[extra]):
        found = found.union(*map(packages, each.extras)) if each.name == "zoofleet" else found | {each.name}
    return found


def test_the_gpu_extras_differ_only_in_their_engines():
    assert packages("gpu") == packages("up") - {"onnxruntime", "openvino"} | {"onnxruntime-gpu"}
    assert packages("worker-gpu") == packages("worker") - {"onnxruntime"} | {"onnxruntime-gpu"}
    assert {"onnxruntime", "openvino"} <= packages("up")
    assert not any({"onnxruntime", "onnxruntime-gpu"} <= packages(extra) for extra in EXTRAS)
