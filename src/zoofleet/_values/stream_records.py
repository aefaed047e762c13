"""The records of a camera stream as dataclasses, and as rows for JSON Lines and Parquet."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from typing import Any

from zoofleet._formats.records import record_of
from zoofleet._values.enums import member
from zoofleet._values.video import FrameResults
from zoofleet._wire.status import from_status
from zoofleet.errors import ZoofleetError
from zoofleet.v1 import streams_pb2

__all__ = ["Outage", "OutageCause", "StreamRecord", "json_line", "rfc3339", "rows_of"]


class OutageCause(Enum):
    """What began an `Outage`."""

    SOURCE = streams_pb2.Outage.CAUSE_SOURCE
    """The camera was unreachable, refused, or sent no video."""
    WORKER = streams_pb2.Outage.CAUSE_WORKER
    """The worker was lost or stopped, or none could run the stream."""
    SCHEDULER = streams_pb2.Outage.CAUSE_SCHEDULER
    """The scheduler was lost or stopped, or Redis was unavailable."""
    PAUSED = streams_pb2.Outage.CAUSE_PAUSED
    """The stream was paused."""
    UPDATED = streams_pb2.Outage.CAUSE_UPDATED
    """Its settings changed."""
    MOVED = streams_pb2.Outage.CAUSE_MOVED
    """It moved to a less busy worker."""


@dataclass(frozen=True, slots=True)
class Outage:
    """A time in which a stream analyzed no frames.

    Attributes:
        cause: what began it.
        start_time: the time of the last frame before it, or else when the stream was added, UTC.
        end_time: the time of the first frame after it, UTC. None while it lasts.
        error: the error that began it, if any.
    """

    cause: OutageCause
    start_time: datetime
    end_time: datetime | None = None
    error: ZoofleetError | None = None

    @classmethod
    def from_proto(cls, proto: streams_pb2.Outage) -> Outage:
        """Make one from the message of the same name."""
        return cls(
            member(OutageCause, proto.cause),
            proto.start_time.ToDatetime(UTC),
            proto.end_time.ToDatetime(UTC) if proto.HasField("end_time") else None,
            from_status(proto.error) if proto.HasField("error") else None,
        )


@dataclass(frozen=True, slots=True, eq=False)
class StreamRecord:
    """An entry of a stream's log. It has exactly one of `frame`, `outage` and `expired_count`.

    Attributes:
        stream: the stream's name.
        time: when the frame arrived at the worker, or when another record was made, UTC.
        frame: a frame's results. Its `frame_index` never repeats, its `pts` counts from the stream's first frame, and
            its `reconnection_count` is the number of earlier outages.
        outage: recorded when an outage begins, when a pause begins within it, and with `end_time` when it ends.
        expired_count: so many records expired here before they were read.
        cursor: pass it to `read_records` to continue after this record.
    """

    stream: str
    time: datetime
    frame: FrameResults | None = None
    outage: Outage | None = None
    expired_count: int = 0
    cursor: str = ""

    @classmethod
    def from_proto(cls, proto: streams_pb2.StreamRecord, cursor: str = "") -> StreamRecord:
        """Make one from the message of the same name and its cursor.

        Raises:
            DataLossError: a result or an outage is corrupt.
        """
        name = proto.stream.removeprefix("streams/")
        return cls(
            name,
            proto.time.ToDatetime(UTC),
            FrameResults.from_proto(proto.frame, name) if proto.HasField("frame") else None,
            Outage.from_proto(proto.outage) if proto.HasField("outage") else None,
            proto.expired_count,
            cursor,
        )


def rows_of(record: StreamRecord) -> list[dict[str, Any]]:
    """Return a row for each result of a frame, or else one row. Only a frame's first row counts dropped frames."""
    row: dict[str, Any] = {"stream": record.stream, "time": record.time}
    if (outage := record.outage) is not None:
        fields = {"cause": outage.cause.name.lower(), "start": outage.start_time, "end": outage.end_time}
        return [row | {"outage": fields | {"error": None if outage.error is None else str(outage.error)}}]
    if (frame := record.frame) is None:
        return [row | {"expired": record.expired_count}]
    row |= {"frame": frame.frame_index, "pts": round(frame.pts, 6), "latency": round(frame.latency or 0, 3)}
    rows = [row | {"dropped": 0} | record_of(result) for result in frame.results] or [row]
    rows[0]["dropped"] = frame.dropped_frame_count
    for each in rows:
        each.pop("item", None)
    return rows


def json_line(row: Mapping[str, Any]) -> str:
    """Return a row as a line of JSON, with times in RFC 3339."""
    return json.dumps(row, ensure_ascii=False, separators=(",", ":"), default=rfc3339) + "\n"


def rfc3339(time: datetime) -> str:
    """Return a UTC time as text of a fixed width."""
    return f"{time:%Y-%m-%dT%H:%M:%S.%f}Z"
