"""A request's feature level follows from its fields, and servers reject what they do not know."""

import pytest

from zoofleet import Classify, Detect, MaskEncoding
from zoofleet._wire import levels
from zoofleet._wire.kinds import resolve
from zoofleet._wire.levels import LEVEL, check_confirmed, check_known, field_for, level_of
from zoofleet.errors import InvalidArgumentError, UnimplementedError
from zoofleet.scheduler.fleet.chunk_sizing import Pace
from zoofleet.v1 import fleet_pb2, jobs_pb2, models_pb2, streams_pb2, vision_pb2
from zoofleet.worker.registration import _for_all_schedulers

DETECTOR = "ssd300_vgg16"
FIELD_1000 = b"\xc0\x3e\x01"


@pytest.mark.parametrize("model", ["resnet18", "fcn_resnet50", DETECTOR, "r3d_18", "raft_small"])
def test_defaults_need_no_new_server(model):
    resolved = resolve(vision_pb2.Task(model=model))[0]
    assert (level_of(resolved), resolved.extended, resolved.feature_level) == (2, False, 0)


@pytest.mark.parametrize(
    ("name", "task"),
    [
        ("DetectOptions.tile_size", Detect(DETECTOR, tile_size=640)),
        ("ClassifyOptions.embed", Detect(DETECTOR, crop_task=Classify("resnet18", embed=True))),
        ("MaskEncoding.MASK_ENCODING_PNG", Detect(DETECTOR, mask_encoding=MaskEncoding.PNG)),
        ("builder.resnet18", Classify("resnet18")),
    ],
)
def test_what_no_release_has_needs_this_level(name, task, monkeypatch):
    job = jobs_pb2.Job(tasks=[task.to_proto()])
    assert level_of(job) < LEVEL and field_for("job", job).keys() == {"job"}
    monkeypatch.delitem(levels._LEVELS, name)
    assert level_of(job) == level_of(streams_pb2.Stream(tasks=job.tasks)) == LEVEL
    assert resolve(job.tasks[0])[0].feature_level == LEVEL
    assert field_for("job", job).keys() == {"leveled_job"}


def test_weights_formats():
    assert [levels.weights_level(number) for number in (1, 2, 1000)] == [3, 3, LEVEL]


@pytest.mark.parametrize("path", ["", "detect", "detect.crop_task", "detect.crop_task.classify", "video"])
def test_an_unknown_option_is_rejected(path):
    task = inner = Detect(DETECTOR, crop_task=Classify("resnet18")).to_proto()
    for name in filter(None, path.split(".")):
        inner = getattr(inner, name)
    inner.MergeFromString(FIELD_1000)
    with pytest.raises(InvalidArgumentError, match=f"{inner.DESCRIPTOR.name} has the unknown field 1000"):
        resolve(task)


def test_an_unknown_value_or_level_is_rejected():
    with pytest.raises(InvalidArgumentError, match="format is 99; accepted: "):
        check_known(jobs_pb2.Job(output=jobs_pb2.Output(format=99)))
    with pytest.raises(InvalidArgumentError, match=f"needs feature level {LEVEL + 1}"):
        resolve(vision_pb2.Task(model="resnet18", feature_level=LEVEL + 1))


def test_a_result_must_confirm_the_level():
    check_confirmed(LEVEL, vision_pb2.Result(extended=True, feature_level=LEVEL))
    with pytest.raises(UnimplementedError, match="the worker is too old"):
        check_confirmed(LEVEL, vision_pb2.Result(extended=True))


def test_costs_of_unknown_builders_are_hidden_from_old_schedulers_and_tolerated():
    known, newer = (models_pb2.LoadedModel(model=name) for name in ("resnet18@random", "future@sha256:1"))
    status = _for_all_schedulers(fleet_pb2.WorkerStatus(loaded_models=[newer, known]))
    assert (list(status.loaded_models), list(status.newer_models)) == ([known], [newer])
    assert ",future@sha256:1=2000" in Pace({known.model: 0.001, newer.model: 0.002}, 1.0, 16).costs
