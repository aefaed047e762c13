"""Records of results as Parquet files, through pyarrow, which the extra `parquet` installs."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from importlib.util import find_spec
from itertools import islice
from typing import Any, Final

from zoofleet.errors import FailedPreconditionError

_BATCH: Final = 256
"""Records that are Python objects at a time; columns take a tenth of their memory."""


def require_pyarrow() -> None:
    """Raise FailedPreconditionError where pyarrow is not installed."""
    if find_spec("pyarrow") is None:
        raise FailedPreconditionError(
            "Parquet output requires pyarrow on the scheduler: run pip install '.[parquet]' in a clone of Zoofleet, "
            "or use another format"
        )


def encode(records: Iterable[Mapping[str, Any]], columns: Callable[[], Any] | None = None) -> bytes:
    """Return records as a Parquet file.

    Its columns are the same for every kind of task, and null where a record has no such key. `columns` returns
    another schema than that of jobs.

    Raises:
        FailedPreconditionError: pyarrow is not installed.
    """
    require_pyarrow()
    import pyarrow as pa
    from pyarrow import parquet

    schema = (columns or _schema)()
    rows = map(_row, records)
    batches = []
    while batch := list(islice(rows, _BATCH)):
        batches.append(pa.RecordBatch.from_pylist(batch, schema=schema))
    buffer = io.BytesIO()
    parquet.write_table(pa.Table.from_batches(batches, schema=schema), buffer)
    return buffer.getvalue()


def _row(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a record with its mapping as pyarrow takes one."""
    return {**record, "pixels": list(record["pixels"].items())} if "pixels" in record else record


@cache
def stream_schema() -> Any:
    """Return the columns of a camera stream: its own, and those of a job."""
    import pyarrow as pa

    text, time = pa.string(), pa.timestamp("us", "UTC")
    outage = pa.struct([("cause", text), ("start", time), ("end", time), ("error", text)])
    own = [("latency", pa.float64()), ("dropped", pa.int64()), ("outage", outage), ("expired", pa.int64())]
    return pa.schema([("stream", text), ("time", time), *own, *_schema()])


@cache
def _schema() -> Any:
    """Return the columns, which docs/outputs.md describes."""
    import pyarrow as pa

    numbers = pa.list_(pa.float32())
    texts = pa.list_(pa.string())
    sides = pa.list_(pa.int32())
    text, count, seconds = pa.string(), pa.int64(), pa.float64()

    def rows(**fields: Any) -> Any:
        return pa.list_(pa.struct(fields.items()))

    return pa.schema(
        [
            ("item", pa.string()),
            ("model", pa.string()),
            ("task", pa.string()),
            ("duration", pa.float64()),
            ("error", pa.struct([("type", pa.string()), ("message", pa.string())])),
            ("image_size", sides),
            ("labels", pa.list_(pa.int64())),
            ("categories", texts),
            ("scores", numbers),
            ("boxes", pa.list_(numbers)),
            ("masks", pa.list_(pa.struct([("size", sides), ("counts", pa.string())]))),
            ("areas", pa.list_(pa.int64())),
            ("keypoints", pa.list_(pa.list_(numbers))),
            ("keypoint_scores", pa.list_(numbers)),
            ("keypoint_names", texts),
            ("pixels", pa.map_(pa.string(), pa.int64())),
            ("label_map", pa.string()),
            ("mean_speed", pa.float64()),
            ("flow", pa.string()),
            ("video", pa.string()),
            ("frame", pa.int64()),
            ("pts", pa.float64()),
            ("ticks", pa.int64()),
            ("key_frame", pa.bool_()),
            ("track_ids", pa.list_(pa.int64())),
            ("events", rows(type=text, name=text, category=text, track_id=count, dwell_seconds=seconds)),
            ("lines", rows(name=text, category=text, in_count=count, out_count=count)),
            (
                "zones",
                rows(
                    name=text,
                    category=text,
                    occupancy=count,
                    enter_count=count,
                    exit_count=count,
                    total_dwell_seconds=seconds,
                    current_dwell_seconds=seconds,
                ),
            ),
            ("embedding", numbers),
            ("source", text),
            ("source_version", text),
            ("task_digest", text),
            ("crop_model", pa.string()),
            ("crop_labels", pa.list_(pa.list_(pa.int64()))),
            ("crop_categories", pa.list_(texts)),
            ("crop_scores", pa.list_(numbers)),
            ("crop_embeddings", pa.list_(numbers)),
            ("model_name", text),
        ]
    )
