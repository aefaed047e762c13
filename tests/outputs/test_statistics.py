"""The statistics by which readers skip the data files of a Delta table."""

import json
from datetime import UTC, datetime

import pyarrow as pa
import pytest

from zoofleet._outputs.delta.log import DataFile
from zoofleet._outputs.delta.statistics import Statistics, StatisticsBuilder

NOON = datetime(2027, 3, 1, 12, tzinfo=UTC).timestamp()


def file_of(statistics):
    return DataFile("part", 1, 2, Statistics(statistics if isinstance(statistics, str) else json.dumps(statistics)))


def test_a_file_holds_only_its_cameras_and_times():
    builder = StatisticsBuilder()
    times = pa.array([int(NOON * 1e6) + 999, None, int(NOON * 1e6) + 5_000_001], pa.timestamp("us", "UTC"))
    builder.add(pa.record_batch({"time": times, "camera": ["cam1"] * 3}))
    file = file_of(builder.build().text)
    assert file.statistics.is_complete
    assert json.loads(file.statistics.text)["maxValues"]["time"] == "2027-03-01T12:00:05.001Z"
    assert [file.may_hold(camera) for camera in (None, "cam1", "cam10", "cam", "")] == [True, True, False, False, False]
    assert file.may_hold("cam1", NOON + 5.000001) and not file.may_hold("cam1", NOON + 5.01)
    assert file.may_hold(until=NOON + 0.001) and not file.may_hold(until=NOON)


def test_values_that_other_writers_have_truncated_still_match():
    values = {"time": "2027-03-01T13:00:00.000+01:00", "camera": "c" * 32}
    file = file_of({"numRecords": 2, "minValues": values, "maxValues": values})
    assert file.may_hold("c" * 40, NOON + 0.0009, NOON + 1)
    assert not file.may_hold("d") and not file.may_hold(since=NOON + 1)


@pytest.mark.parametrize(
    "statistics",
    ["", "[", [], {"numRecords": 2}, {"minValues": 1}, {"minValues": {"time": "a"}, "maxValues": {"time": "b"}}],
)
def test_missing_or_malformed_statistics_rule_nothing_out(statistics):
    file = file_of(statistics)
    assert file.may_hold("door", NOON, NOON + 1) and file.may_hold("") and not file.statistics.is_complete
