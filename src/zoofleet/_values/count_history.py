"""Counts per minute, hour or day."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from typing import Literal

from zoofleet.v1 import streams_pb2

__all__ = ["CategoryCount", "CountHistory", "CountPeriod", "RegionCounts"]


@dataclass(frozen=True, slots=True)
class CategoryCount:
    """The events of one category at a line or zone.

    Attributes:
        category: the category's name.
        in_count: number of "in" or "enter" events.
        out_count: number of "out" or "exit" events.
        dwell_seconds: sum of the dwell times of the "exit" events.
    """

    category: str
    in_count: int
    out_count: int
    dwell_seconds: float


@dataclass(frozen=True, slots=True)
class RegionCounts:
    """The events of one line or zone in a period.

    Attributes:
        name: the name of the line or zone.
        kind: "line" or "zone".
        model: the task's model if several tasks used this name, otherwise empty.
        observed_seconds: how long it was observed. Less than the period during outages, and before it was added.
        categories: the counts of each category that has events.
        camera: in a job or an output, the camera that `Recording.layout` names. Otherwise empty.
    """

    name: str
    kind: Literal["line", "zone"]
    model: str
    observed_seconds: float
    categories: tuple[CategoryCount, ...]
    camera: str = ""

    @property
    def in_count(self) -> int:
        """The number of "in" or "enter" events of all categories."""
        return sum(each.in_count for each in self.categories)

    @property
    def out_count(self) -> int:
        """The number of "out" or "exit" events of all categories."""
        return sum(each.out_count for each in self.categories)

    @property
    def has_data(self) -> bool:
        """Whether it was observed at all. If not, its counts of zero do not mean that nothing passed."""
        return bool(self.observed_seconds or self.categories)

    @classmethod
    def from_proto(cls, proto: streams_pb2.RegionCounts) -> RegionCounts:
        """Make one from the message of the same name."""
        categories = tuple(
            CategoryCount(each.category, each.in_count, each.out_count, each.dwell_seconds)
            for each in sorted(proto.categories, key=lambda each: each.category)
        )
        return cls(proto.name, "zone" if proto.is_zone else "line", proto.model, proto.observed_seconds, categories)


@dataclass(frozen=True, slots=True)
class CountPeriod:
    """A minute, hour or day. A day has 23 or 25 hours when daylight saving time begins or ends.

    Attributes:
        start_time: its start, with the time zone's offset at that time.
        end_time: its exclusive end, with the same offset.
        regions: the camera's current lines and zones, and those that it had in this period. In a job or an
            output, those of all cameras.
    """

    start_time: datetime
    end_time: datetime
    regions: tuple[RegionCounts, ...]

    @property
    def seconds(self) -> float:
        """Its length."""
        return (self.end_time - self.start_time).total_seconds()

    @classmethod
    def from_proto(cls, proto: streams_pb2.CountPeriod) -> CountPeriod:
        """Make one from the message of the same name."""
        zone = timezone(timedelta(seconds=proto.utc_offset_seconds))
        regions = tuple(map(RegionCounts.from_proto, proto.regions))
        return cls(proto.start_time.ToDatetime(zone), proto.end_time.ToDatetime(zone), regions)


@dataclass(frozen=True, slots=True)
class CountHistory:
    """The counts of a camera, a job or an output over time.

    Attributes:
        periods: consecutive periods, oldest first. None lies before the camera was added, or in the future. In a job
            or an output, a pause of more than a year has no periods.
        untimed: what Zoofleet 0.3 counted. It is part of the camera's totals, but of no period.
        expired_before: if requested periods have expired, the start of the oldest complete one, UTC.
    """

    periods: tuple[CountPeriod, ...]
    untimed: tuple[RegionCounts, ...]
    expired_before: datetime | None

    @classmethod
    def from_proto(cls, pages: Sequence[streams_pb2.ListCountsResponse]) -> CountHistory:
        """Make one from all pages of a listing."""
        first = pages[0]
        return cls(
            tuple(CountPeriod.from_proto(period) for page in pages for period in page.periods),
            tuple(map(RegionCounts.from_proto, first.untimed)),
            first.expired_before.ToDatetime(UTC) if first.HasField("expired_before") else None,
        )
