"""Pass-through columns in the records and files of every format."""

import io
import json
from datetime import UTC, datetime

import numpy as np
from pyarrow import parquet

from zoofleet import Detections, Result
from zoofleet._outputs.base import RecordSpec
from zoofleet._outputs.coco import Coco
from zoofleet._outputs.json_lines import JsonLines
from zoofleet._outputs.parquet import Parquet, schema_of
from zoofleet._outputs.records import column_keys, record_of
from zoofleet._values.columns import Column
from zoofleet._values.result_fields import RESERVED_KEYS
from zoofleet.errors import CancelledError

TIME = datetime(2026, 1, 2, tzinfo=UTC)
RECORD_SPEC = RecordSpec(columns=[Column("labels", "string"), Column("taken", "timestamp"), Column("meta", "json")])
FOUND = Detections(
    boxes=np.zeros((1, 4), np.float32),
    labels=np.array([7]),
    scores=np.ones(1, np.float32),
    categories=("cat",),
    image_size=(2, 2),
)
RESULTS = [
    Result("a", "m", FOUND, columns={"labels": "dog", "taken": TIME, "meta": {"a": 1}}),
    Result("b", "m", CancelledError("")),
]


def files(encoder):
    return list(encoder.encode((record_of(each, arrays=encoder.is_columnar) for each in RESULTS), RECORD_SPEC).values())


def test_every_format_has_the_columns_next_to_its_own():
    expected = {"input_labels": "dog", "taken": "2026-01-02T00:00:00+00:00", "meta": {"a": 1}}
    line = json.loads(files(JsonLines())[0].splitlines()[0])
    assert line.items() >= (expected | {"labels": [7]}).items()
    assert json.loads(files(Coco())[1].splitlines()[0]).items() >= expected.items()
    rows = parquet.read_table(io.BytesIO(*files(Parquet())), columns=["labels", *expected]).to_pylist()
    assert [list(row.values()) for row in rows] == [[[7], "dog", TIME, '{"a": 1}'], [None] * 4]


def test_no_column_takes_another_ones_name():
    assert set(schema_of(RecordSpec()).names) <= RESERVED_KEYS
    names = ("Model", "input_model", "label", "LABEL")
    assert column_keys(names) == ("input_input_Model", "input_model", "label", "input_LABEL")
