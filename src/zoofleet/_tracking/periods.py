"""Sums the events of lines and zones per minute, hour or day, for cameras and for recordings."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, tzinfo
from typing import Final

from zoofleet._tracking.regions import Region, add_counts, regions_of
from zoofleet._values.count_history import CountHistory
from zoofleet._values.video import FrameResults
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError
from zoofleet.v1 import vision_pb2
from zoofleet.v1.streams_pb2 import CountPeriod, ListCountsRequest, ListCountsResponse

__all__ = ["Calendar", "RecordingCounts", "add_event", "add_part", "interval_of", "observe"]

_MICRO: Final = 1_000_000

_MAX_INTERVAL: Final = 3600 * _MICRO
"""Frames that are further apart have not observed the time between them, even without an outage."""

_INWARD: Final = (vision_pb2.COUNT_EVENT_TYPE_IN, vision_pb2.COUNT_EVENT_TYPE_ENTER)
_OF_ZONES: Final = (vision_pb2.COUNT_EVENT_TYPE_ENTER, vision_pb2.COUNT_EVENT_TYPE_EXIT)

_MAX_PARTS: Final = 1_000_000
"""Maximum minutes, or quarters of an hour, from a recording's first frame to its last."""


@dataclass(frozen=True, slots=True)
class Calendar:
    """Divides time, in seconds since the epoch, into periods.

    It steps through UTC, so local times that are skipped or repeated need no special case.
    """

    interval: ListCountsRequest.Interval.ValueType
    zone: tzinfo

    @property
    def step(self) -> int:
        """The seconds of the parts that periods are summed from. Every UTC offset is a multiple of 15 minutes."""
        return 60 if self.interval == ListCountsRequest.INTERVAL_MINUTE else 900

    def start_of(self, time: int) -> int:
        """Return the start of the period that has a time."""
        step = self.step
        start = time - time % step
        label = self._label(start)
        while self._label(start - step) == label:
            start -= step
        return start

    def end_of(self, start: int) -> int:
        """Return the end of the period that starts at a time."""
        label, end = self._label(start), start
        while self._label(end) == label:
            end += self.step
        return end

    def period(self, start: int, regions: Iterable[Region]) -> CountPeriod:
        """Return the period that starts at a time, without counts."""
        offset = datetime.fromtimestamp(start, self.zone).utcoffset()
        period = CountPeriod(utc_offset_seconds=round(offset.total_seconds()) if offset else 0)
        period.start_time.seconds, period.end_time.seconds = start, self.end_of(start)
        for region in regions:
            period.regions.add(name=region.name, is_zone=region.is_zone, model=region.model)
        return period

    def _label(self, time: int) -> object:
        if self.interval == ListCountsRequest.INTERVAL_MINUTE:
            return time
        local = datetime.fromtimestamp(time, self.zone)
        return (
            local.date()
            if self.interval == ListCountsRequest.INTERVAL_DAY
            else (local.date(), local.hour, local.utcoffset())
        )


def interval_of(per: str) -> ListCountsRequest.Interval.ValueType:
    """Return the interval `minute`, `hour` or `day`. Raises InvalidArgumentError for any other."""
    if per not in ("minute", "hour", "day"):
        raise InvalidArgumentError(f"per is {per!r}; accepted: minute, hour, day", "per")
    return ListCountsRequest.Interval.Value(f"INTERVAL_{per.upper()}")


def observe(
    period_of: Callable[[int], CountPeriod], seconds: int, regions: Collection[Region], previous: int | None, end: int
) -> None:
    """Add the time between two frames to the periods that it lies in.

    Args:
        period_of: returns the period that starts at a time in seconds.
        seconds: the length of the periods.
        regions: the lines and zones that were observed.
        previous: the earlier frame's time in microseconds. None after an outage.
        end: the later frame's.
    """
    start = end if previous is None or end - previous > _MAX_INTERVAL else previous
    length = seconds * _MICRO
    for first in range(start - start % length, end + 1, length):
        period = period_of(first // _MICRO)
        observed = (min(end, first + length) - max(start, first)) / _MICRO
        for region in regions:
            counts = region.counts_in(period)
            counts.observed_seconds = round(counts.observed_seconds + observed, 6)


def add_event(period: CountPeriod, regions: Collection[Region], model: str, event: vision_pb2.CountEvent) -> None:
    """Add an event of a model to a period."""
    region = Region(event.name, event.type in _OF_ZONES, model)
    if region not in regions:
        region = region._replace(model="")
    is_inward = event.type in _INWARD
    add_counts(region.counts_in(period), event.category, int(is_inward), int(not is_inward), event.dwell_seconds)


def add_part(period: CountPeriod, part: CountPeriod) -> None:
    """Add the counts of a shorter period to one that contains it."""
    for each in part.regions:
        total = Region(each.name, each.is_zone, each.model).counts_in(period)
        total.observed_seconds = round(total.observed_seconds + each.observed_seconds, 6)
        for found in each.categories:
            add_counts(total, found.category, found.in_count, found.out_count, found.dwell_seconds)


class RecordingCounts:
    """Sums the events of a video job.

    Args:
        tasks: the job's tasks.
        calendar: the periods.

    Raises:
        FailedPreconditionError: the tasks have no lines or zones.
    """

    def __init__(self, tasks: Sequence[vision_pb2.Task], calendar: Calendar) -> None:
        self._regions = regions_of(tasks)
        if not self._regions:
            raise FailedPreconditionError("the job has no line or zone")
        self._own = {
            task.model: [region for region, places in self._regions.items() if place in places]
            for place, task in enumerate(tasks)
        }
        self._calendar = calendar
        self._parts: dict[int, CountPeriod] = {}
        self._previous: dict[tuple[str, str], int] = {}
        """The microseconds of the latest frame of each recording and model, unless an outage follows it."""

    def add(self, frame: FrameResults) -> None:
        """Take a frame. Those of each recording and model come in order.

        Raises:
            FailedPreconditionError: the frame has no clock time.
        """
        for result in frame.results:
            counts = getattr(result.outcome, "counts", None)
            if counts is None:
                self._previous.pop((frame.video, result.model), None)
                self._previous.pop(("", result.model), None)
                continue
            if frame.time is None:
                raise FailedPreconditionError(
                    f"{frame.video} has no clock time; submit it with --layout or --start-time, or with "
                    "--one-recording or --time-zone if its name or metadata has the time"
                )
            key = (frame.video if frame.recording_seconds is None else "", result.model)
            end = round(frame.time.timestamp() * _MICRO)
            previous = None if frame.gap_seconds else min(self._previous.get(key, end), end)
            self._previous[key] = end
            observe(self._part, self._calendar.step, self._own[result.model], previous, end)
            for event in counts.events:
                add_event(self._part(end // _MICRO), self._regions, result.model, event.to_proto())

    def history(self) -> CountHistory:
        """Return the periods from the first frame to the last.

        Raises:
            FailedPreconditionError: they are too far apart.
        """
        response, step = ListCountsResponse(), self._calendar.step
        if self._parts:
            start, last = self._calendar.start_of(min(self._parts)), max(self._parts)
            if last - start > _MAX_PARTS * step:
                raise FailedPreconditionError(
                    f"the files span {(last - start) // 86400} days; accepted: {_MAX_PARTS * step // 86400}"
                )
            while start <= last:
                period = self._calendar.period(start, self._regions)
                for time in range(start, period.end_time.seconds, step):
                    add_part(period, self._parts.get(time) or CountPeriod())
                response.periods.append(period)
                start = period.end_time.seconds
        return CountHistory.from_proto([response])

    def _part(self, time: int) -> CountPeriod:
        return self._parts.setdefault(time - time % self._calendar.step, CountPeriod())
