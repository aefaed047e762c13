"""Commands without a cluster start their own, which shares only models with `zoofleet up`."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import onnx
import psutil
import pytest
import torch
from pycocotools.coco import COCO
from tests.support import onnx_graphs as graphs
from tests.support.client.up import WAIT, Up
from tests.support.s3 import s3  # noqa: F401
from tests.support.waiting import block_until

from zoofleet import Client, JobState, Task, local_cluster, read_output
from zoofleet._cli.connection import _listens
from zoofleet._wire.address import DEFAULT_ADDRESS
from zoofleet.errors import UnknownModelError, UnknownWeightsError

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

STARTS = "Starting a local cluster"


@pytest.fixture(autouse=True)
def folder(redis_installed, tmp_path, monkeypatch):
    """Two photos and a YOLO file, and no cluster."""
    if _listens(DEFAULT_ADDRESS):
        pytest.skip(f"a cluster runs at {DEFAULT_ADDRESS}")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ZOOFLEET_ADDRESS", raising=False)
    monkeypatch.setenv("ZOOFLEET_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setenv("ZOOFLEET_DEVICE", "cpu")
    monkeypatch.setenv("COLUMNS", "400")
    Path("photos").mkdir()
    Path("photos/1.png").write_bytes(graphs.picture(red=(20, 20, 80, 60)))
    Path("photos/2.png").write_bytes(graphs.picture(green=(100, 30, 160, 90)))
    save_yolo("red", "green")
    yield
    assert not processes()


def save_yolo(*names):
    model = onnx.load_from_string(graphs.yolo())
    metadata = {"task": "detect", "end2end": "False", "imgsz": "[64, 64]", "stride": "32"}
    onnx.helper.set_model_props(model, metadata | {"names": str(dict(enumerate(names)))})
    onnx.save(model, "Best Model.onnx")


def processes():
    """Those that run in this test's folder or below, as all of a cluster's do."""
    found = psutil.process_iter(["cwd", "cmdline"], ad_value="")
    return [
        each.info["cmdline"]
        for each in found
        if each.pid != os.getpid() and Path(each.info["cwd"] or "/").is_relative_to(Path.cwd())
    ]


def start(*arguments):
    command = [sys.executable, "-m", "zoofleet", *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def finish(process, code=0):
    printed = process.communicate(timeout=3 * WAIT)[0]
    assert process.returncode == code and "Traceback" not in printed, printed
    return printed


def submit(*arguments, code=0):
    return finish(start("submit", "photos", "-m", "Best Model.onnx", *arguments), code)


def categories(location):
    return [row["categories"] for row in read_output(location).sort_by("item").to_pylist()]


def test_two_commands_at_once_fill_one_table_and_a_changed_file_replaces_its_results():
    table = ("submit", "photos", "-m", "Best Model.onnx", "--out", "table", "--output-format", "delta")
    printed = [finish(each) for each in [start(*table), start(*table)]]
    assert all(each.count(STARTS) == 1 for each in printed) and not processes()
    assert categories("table") == [["red"], ["green"]]
    again = submit("--output-format", "coco")
    assert "Uploading" not in again and "Converting" not in again
    truth = COCO()
    images = sorted(
        map(json.loads, Path("out/coco/images.jsonl").read_text().splitlines()), key=lambda row: row["item"]
    )
    red, green = (row["image_id"] for row in images)
    truth.dataset = {"images": [{"id": red}, {"id": green}], "categories": [{"id": 0}, {"id": 1}], "annotations": []}
    truth.createIndex()
    found = truth.loadRes("out/coco/results.json").anns.values()
    assert sorted((each["category_id"], each["image_id"]) for each in found) == [(0, red), (1, green)]
    assert categories("out") == [["red"], ["green"]]
    save_yolo("rot", "grün")
    assert "Converting" in finish(start(*table))
    submit("--skip-done", "out")
    assert categories("table") == categories("out") == [["rot"], ["grün"]]
    assert "already done" in submit("--skip-done", "out", "--skip-done", "table")
    assert [each.name for each in Path("data/temporary").iterdir() if each.is_dir()] == []


def test_it_shares_models_with_up_but_not_jobs(tmp_path):
    up = Up(tmp_path)
    try:
        with Client(up.address) as client:
            first = client.add_model("Best Model.onnx").model
            job = client.create_job([Path("photos/1.png")], [Task(first)], pool="later")
            assert f"Using the cluster of 'zoofleet up' at {up.address}" in submit()
            with local_cluster() as other:  # beside a running one
                assert list(other.detect("photos/1.png", model=first).categories) == ["red"]
                save_yolo("rot", "grün")
                second = other.add_model("Best Model.onnx").model
                assert list(client.detect("photos/1.png", model=second).categories) == ["rot"]
                assert "is on workers/" in finish(start("models", "load", "Best Model.onnx", "-a", up.address))
                assert up.stop(signal.SIGTERM) == 0
                assert not list(other.list_jobs())
                other.remove_weights(first)
                assert [each.model for each in other.list_weights()] == [second]
                with pytest.raises(UnknownModelError, match="add_model"):
                    other.detect("photos/1.png", model="Best Model.onnx")
        up.process = up.start()
        up.wait_ready()
        with Client(up.address) as client:
            assert client.get_job(job.name).state is JobState.QUEUED
            assert list(client.detect("photos/2.png", model=second).categories) == ["grün"]
            with pytest.raises(UnknownWeightsError):
                client.get_weights(first)
    finally:
        if up.process.poll() is None:
            up.stop(signal.SIGTERM)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_it_ends_with_the_command(number):
    for place in range(300):
        shutil.copy("photos/1.png", f"photos/copy-{place}.png")
    command = start("submit", "photos", "-m", "resnet50@random", "--no-annotate")
    results = Path("out/results.jsonl")
    block_until(lambda: command.poll() is not None or (results.exists() and results.stat().st_size), "no result")
    command.send_signal(number)
    printed = finish(command, 130 if number == signal.SIGINT else -number)
    if number == signal.SIGINT:
        assert "the results are incomplete" in printed and "keeps running" not in printed
    else:
        block_until(lambda: not processes(), "the cluster still runs")


def test_an_interrupt_keeps_the_finished_results_of_a_table():
    for place in range(300):
        shutil.copy("photos/1.png", f"photos/copy-{place}.png")
    command = start("submit", "photos", "-m", "resnet50@random", "--out", "table", "--output-format", "delta")
    block_until(lambda: list(Path("data/temporary").glob("*/ready")), "no cluster")
    (ready,) = Path("data/temporary").glob("*/ready")
    with Client(ready.read_text().strip()) as client:
        block_until(lambda: any(job.committed_count for job in client.list_jobs()), "no result")
        (job,) = client.list_jobs()
    command.send_signal(signal.SIGINT)
    assert "Writing the finished results" in finish(command, 130)
    errors = read_output("table")["error"]
    assert job.committed_count <= errors.null_count < 302


def test_a_table_in_a_bucket_on_a_machine_whose_gpu_torch_cannot_use(s3, tmp_path, monkeypatch):  # noqa: F811
    Path("nvidia-smi").write_text("#!/bin/sh\necho 'GPU 0: NVIDIA L4'\n")
    Path("nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "63")
    monkeypatch.delenv("ZOOFLEET_DEVICE")
    printed = submit("--out", "s3://bucket/table", "--output-format", "delta")
    assert "Device: cpu\nwarning: not using cuda:0: " in printed
    assert torch.version.cuda or "was built without CUDA; install a CUDA wheel" in printed
    assert categories("s3://bucket/table") == [["red"], ["green"]]
    assert not Path("s3:").exists() and not Path("out").exists()


def test_what_needs_a_lasting_cluster_starts_none():
    refused = [start("submit", "photos", "-m", "resnet18", *arguments) for arguments in (["-d"], ["-a", "127.0.0.1:1"])]
    detached, unreachable = (finish(each, 1) for each in refused)
    assert "--detach needs a running cluster; start one with 'zoofleet up'" in detached
    assert "no Zoofleet server answers at 127.0.0.1:1" in unreachable
    assert not Path("data").exists()


def test_a_worker_that_cannot_start_is_the_commands_error(monkeypatch):
    monkeypatch.setenv("ZOOFLEET_DEVICE", "cuda:63")
    printed = submit(code=1)
    assert "the local cluster did not start" in printed and "available CUDA devices" in printed
