"""A run warns if two objects may have counted as one."""

import random

import pytest
from tests.support.worker.tracked_scenes import frames, person

from zoofleet import Counts, Detect, Line, VideoTask, Zone
from zoofleet._video.export.count_files import _tables
from zoofleet._video.tracking.tracking import TrackedTask

DOOR = {"lines": [Line.parse("door=0.5,1,0.5,0")]}
LEADER = person(200, 0, 7, 100)
EMERGING, VANISHING = person(630, 4, 7, 100), person(230, 0, 2, 100)


def records(objects, regions=DOOR, video="a.mp4", seconds=14):
    task = TrackedTask(0.5, VideoTask(Detect("ssd300_vgg16"), **regions).to_proto())
    for frame, (result, time) in enumerate(frames(objects, seconds, 5)):
        task.follow(result, time)
        found = result.detections
        yield {
            "video": video,
            "frame": frame,
            "pts": time,
            "model": "model",
            "task": "detect",
            "image_size": [1000, 1000],
            "boxes": [found.boxes[at : at + 4] for at in range(0, len(found.boxes), 4)],
            "events": [each.to_record() for each in Counts.from_proto(found.counts).events],
            **{key: getattr(found, key)[:] for key in ("track_ids", "scores", "categories")},
        }


def doubts(*videos):
    rows = [row for video in videos for row in video]
    ordered, shuffled = (
        _tables("out", iter(each), lambda *_: (), lambda *_: (), "UTC").doubts
        for each in (rows, random.Random(0).sample(rows, len(rows)))
    )
    assert ordered == shuffled
    return ordered


@pytest.mark.parametrize(("companion", "time"), [(EMERGING, "0:00:04.2"), (VANISHING, "0:00:02.0")])
def test_an_object_that_crosses_behind_another_is_reported(companion, time):
    (warning,) = doubts(records([LEADER]), *(records([LEADER, companion], video=name) for name in ("c.mp4", "b.mp4")))
    assert "'door' may have missed 2 objects" in warning and f"track 2 in b.mp4 at {time}" in warning


@pytest.mark.parametrize(
    "others",
    [[EMERGING, VANISHING], [person(630, 4, 7, 100, y=800)], [person(630, 4, 4.6, 100)], [person(790, 5.5, 7, -100)]],
    ids=["counted", "apart", "flicker", "oncoming"],
)
def test_other_neighbors_are_not_reported(others):
    assert doubts(records([LEADER, *others])) == []


def test_one_doubt_among_many_crossings_is_not_reported():
    crowd = [person(400, start, start + 6, 100, y=900) for start in range(0, 70, 2)]
    assert doubts(records([LEADER, EMERGING, *crowd], seconds=80)) == []


@pytest.mark.parametrize(("left", "turn", "count"), [(0, 15, 1), (0.1, 15, 0), (0, 100, 0)])
def test_a_visit_that_turns_around_at_the_edge_is_reported(left, turn, count):
    objects = [person(turn + 200, 0, 4, -50), person(turn + 5, 4.1, 8, 50)]
    found = doubts(records(objects, {"zones": [Zone.parse(f"hall={left},0,0.5,0,0.5,1,{left},1")]}))
    assert ["'hall', 1 object turned around" in each for each in found] == [True] * count


def test_a_companion_that_emerges_just_before_the_other_counts_is_reported():
    assert len(doubts(records([LEADER, person(515, 2.8, 7, 100)]))) == 1


def test_the_warning_names_one_of_several_models():
    (warning,) = doubts(records([LEADER]), (row | {"model": "other"} for row in records([LEADER, EMERGING])))
    assert "track 2 of other in a.mp4" in warning


@pytest.mark.parametrize(("y", "count"), [(500, 1), (800, 0)])
def test_a_visit_that_ends_behind_another_object_is_reported(y, count):
    hall = {"zones": [Zone.parse("hall=0.3,0,0.7,0,0.7,1,0.3,1")]}
    found = doubts(records([LEADER, person(230, 0, 2, 100, y=y)], hall))
    assert ["'hall', 1 object vanished behind another" in each for each in found] == [True] * count
