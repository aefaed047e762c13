"""Records of results as Parquet files, through pyarrow, which the extra `parquet` installs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from importlib.util import find_spec
from itertools import islice
from typing import Any, BinaryIO, Final

from zoofleet._outputs.base import Format, Layout
from zoofleet._outputs.records import column_keys
from zoofleet._outputs.updates.entry_blocks import EntryBlock
from zoofleet._outputs.updates.identity import ENTRY_KEYS
from zoofleet._values.columns import Column
from zoofleet._values.layouts import CAMERA
from zoofleet._values.outcomes import OUTCOME_KINDS
from zoofleet._wire.kinds import TaskKind
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError, ZoofleetError

_BATCH: Final = 256
"""Records that are Python objects at a time; columns take a tenth of their memory."""


def require_pyarrow() -> None:
    """Raise FailedPreconditionError where pyarrow is not installed."""
    if find_spec("pyarrow") is None:
        raise FailedPreconditionError(
            "Parquet output requires pyarrow on the scheduler: run pip install '.[parquet]' in a clone of Zoofleet, "
            "or use another format"
        )


class Parquet(Format):
    """One row per record. A column is null where a record lacks its key."""

    suffix = "parquet"
    is_columnar = True

    def check(self, kinds: Sequence[TaskKind]) -> None:
        """Require pyarrow."""
        require_pyarrow()

    def encode(self, records: Iterable[Mapping[str, Any]], layout: Layout, number: int = 0) -> dict[str, bytes]:
        """Return the part, or raise FailedPreconditionError if pyarrow is not installed."""
        require_pyarrow()
        return {self.part_names(number)[0]: encode_batches(batches_of(records, layout), layout)}

    def read(self, file: BinaryIO, name: str) -> Iterator[EntryBlock]:
        """Yield the results, or raise FailedPreconditionError if pyarrow is not installed."""
        try:
            import pyarrow as pa
            from pyarrow import parquet
        except ImportError:
            raise FailedPreconditionError("Parquet requires pyarrow: run pip install '.[parquet]' in a clone") from None
        try:
            if hasattr(file, "parquet_columns"):  # a scheduler's file, which bounds the memory for decoding
                yield from map(EntryBlock.of_columns, file.parquet_columns(ENTRY_KEYS))
                return
            table = parquet.ParquetFile(file, pre_buffer=False)
            columns = [column for column in ENTRY_KEYS if column in table.schema_arrow.names]
            for batch in table.iter_batches(8192, columns=columns or table.schema_arrow.names[:1], use_threads=False):
                yield EntryBlock.of_columns(batch.to_pydict())
        except ZoofleetError:
            raise
        except (pa.ArrowException, OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            reason = str(error).partition("\n")[0][:300]
            raise InvalidArgumentError(f"{name} is damaged, or is not a Parquet file of results: {reason}") from None


def encode_batches(batches: Iterable[Any], layout: Layout) -> bytes:
    """Return a Parquet file with record batches of `schema_of(layout)`."""
    import pyarrow as pa
    from pyarrow import parquet

    buffer = pa.BufferOutputStream()
    parquet.write_table(pa.Table.from_batches(batches, schema=schema_of(layout)), buffer)
    data: bytes = buffer.getvalue().to_pybytes()
    return data


def schema_of(layout: Layout) -> Any:
    """Return the `pyarrow.Schema` of an output. Pass-through columns come last."""
    import pyarrow as pa

    own = [*(_stream_schema() if layout.of_camera else _schema())]
    if any(task.video.HasField("recording") for task in layout.tasks):
        own.append(_stream_schema().field("time"))
        recording = layout.tasks[0].video.recording
        if CAMERA in recording.layout:
            own.append(("camera", pa.string()))
        if recording.joined and "gap_seconds" not in passed_through(layout):
            own.append(("gap_seconds", pa.float64()))
    tasks = {task.WhichOneof("options") for task in layout.tasks}
    own += [each for kind in OUTCOME_KINDS.values() if tasks & set(kind.tasks) for each in kind.columns(pa).items()]
    return pa.schema([*own, *((key, column.arrow_type()) for key, column in passed_through(layout).items())])


def batches_of(records: Iterable[Mapping[str, Any]], layout: Layout, schema: Any = None) -> Iterator[Any]:
    """Yield records as `pyarrow.RecordBatch`es of `schema_of(layout)`, or of a schema that extends it."""
    import pyarrow as pa

    schema, columns = schema or schema_of(layout), passed_through(layout)

    def row(record: Mapping[str, Any]) -> Mapping[str, Any]:
        values = {key: column.arrow_value(record.get(key)) for key, column in columns.items()}
        if "pixels" in record:
            values["pixels"] = list(record["pixels"].items())
        return {**record, **values} if values else record

    rows = map(row, records)
    while batch := list(islice(rows, _BATCH)):
        yield pa.RecordBatch.from_pylist(batch, schema=schema)


def passed_through(layout: Layout) -> dict[str, Column]:
    """Return the pass-through columns by their keys."""
    return dict(zip(column_keys(tuple(column.name for column in layout.columns)), layout.columns, strict=True))


@cache
def _stream_schema() -> Any:
    """Return the columns of a camera stream: its own, and those of a job."""
    import pyarrow as pa

    text, time = pa.string(), pa.timestamp("us", "UTC")
    outage = pa.struct([("cause", text), ("start", time), ("end", time), ("error", text)])
    own = [("latency", pa.float64()), ("dropped", pa.int64()), ("outage", outage), ("expired", pa.int64())]
    job = _schema()
    events = pa.list_(pa.struct([*job.field("events").type.value_type, ("picture", text)]))
    job = job.set(job.get_field_index("events"), pa.field("events", events))
    return pa.schema([("stream", text), ("time", time), *own, *job])


@cache
def _schema() -> Any:
    """Return the columns of every output, which docs/outputs.md describes."""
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
            (
                "events",
                rows(type=text, name=text, category=text, track_id=count, dwell_seconds=seconds, after_gap=pa.bool_()),
            ),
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
            ("by_source", pa.bool_()),
            ("reused", pa.bool_()),
        ]
    )
