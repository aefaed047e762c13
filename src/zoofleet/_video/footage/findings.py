"""Collects what makes a video's results less reliable, and words the warnings about it.

The findings are gaps, damage, timestamp jumps, too sparse sampling and faint tracks. They can be collected in any order
and merged, so commands, jobs and readers of stored outputs give the same warnings.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple

from zoofleet._video.footage.sampling_check import faint_warning, sampling_warning
from zoofleet._video.footage.segment_items import span_of
from zoofleet._video.footage.video_names import zone_of
from zoofleet._video.values.recordings import TOLERANCE, limits_in
from zoofleet.v1 import ranges_pb2, vision_pb2

__all__ = ["PREFIX", "Findings", "clock"]

PREFIX: Final = "the footage "
"""The start of every warning about a finding."""

MAX_FILES: Final = 100
"""Maximum findings about single files. `add_findings` in Lua has the same limit."""

_GAP, _SAMPLING, _MORE = "gap", "sampling", "more"
_HEADER_TIME = "header_time"
_FAINT = "faint"
_DAMAGE, _JUMP = "damage ", "jump "
"""The topics. These two are followed by a video's name."""


class _Finding(NamedTuple):
    """The fields of the message `Finding`, in the order in which Redis stores them."""

    occurrences: int
    first_seconds: float
    last_seconds: float
    size: float = 0.0
    place: str = ""

    def merged(self, other: _Finding) -> _Finding:
        # Break ties by place, so that the order of merging does not matter.
        size, place = max((self.size, self.place), (other.size, other.place))
        first, last = min(self.first_seconds, other.first_seconds), max(self.last_seconds, other.last_seconds)
        return _Finding(self.occurrences + other.occurrences, first, last, size, place)


class Findings:
    """The findings about the footage of a run, a job or an output.

    Args:
        stored: earlier findings, as `stored` returns them.
    """

    def __init__(self, stored: Mapping[str, Sequence[Any]] = {}) -> None:
        self._topics = {topic: _Finding(*fields) for topic, fields in stored.items()}

    @classmethod
    def from_proto(cls, findings: Mapping[str, ranges_pb2.Finding]) -> Findings:
        """Convert from `RangeStep.findings`."""
        return cls({topic: [getattr(each, name) for name in _Finding._fields] for topic, each in findings.items()})

    def to_proto(self) -> dict[str, ranges_pb2.Finding]:
        """Convert to the value of `RangeStep.findings`."""
        return {topic: ranges_pb2.Finding(**each._asdict()) for topic, each in self._topics.items()}

    @property
    def stored(self) -> Mapping[str, Sequence[Any]]:
        """The findings by topic, in a form that JSON can hold."""
        return self._topics

    def add_frame(
        self, video: str, seconds: float, *, gap_seconds: float = 0.0, damaged: bool = False, after_jump: bool = False
    ) -> None:
        """Add the flaws of the analyzed frame at `seconds` from the start of `video`."""
        seconds = round(seconds, 3)
        if gap_seconds:
            self._add_gap(gap_seconds, f"in {video} before {clock(seconds)}")
        for topic, is_found in ((_DAMAGE, damaged), (_JUMP, after_jump)):
            if is_found:
                self._add(topic + video, _Finding(1, seconds, seconds))

    def add_segment(self, result: vision_pb2.Result, options: vision_pb2.Recording, task_index: int) -> None:
        """Add the flaws in a task's result for a segment, and the gap before its file. Only task 0 counts gaps."""
        video, start, _ = span_of(result.item_id)
        placement, counts_gaps = result.segment.placement, task_index == 0
        if counts_gaps and not start and result.segment.frames and placement.gap_seconds > 0:
            since, _ = limits_in(placement, options)
            if since < TOLERANCE - placement.gap_seconds:  # the time range has the whole gap
                self._add_gap(placement.gap_seconds, f"before {video}")
        if placement.after_jump and placement.HasField("start_time") and result.segment.frames:
            self.add_frame(video, result.segment.frames[0].pts.ToNanoseconds() / 1e9, after_jump=True)
        if placement.HasField("stated_time") and placement.HasField("start_time") and not placement.is_named:
            self._add_header_time(video, placement.start_time.ToDatetime(zone_of(options)))
        for frame in result.segment.frames:
            if frame.HasField("flaws"):
                flaws, seconds = frame.flaws, frame.pts.ToNanoseconds() / 1e9
                gap = flaws.gap_seconds if counts_gaps else 0.0
                self.add_frame(video, seconds, gap_seconds=gap, damaged=flaws.damaged, after_jump=flaws.after_jump)

    def add_sampling(self, video: str, needed_rate: float) -> None:
        """Add the `needed_frames_per_second` of a task's last result in `video`."""
        if needed_rate:
            self._add(_SAMPLING, _Finding(1, 0.0, 0.0, needed_rate, video))

    def add_faint(self, scores: Sequence[float]) -> None:
        """Add a result's `faint_scores`."""
        if scores:  # the largest size wins, and the lowest score is needed
            self._add(_FAINT, _Finding(len(scores), 0.0, 0.0, -min(scores)))

    def merge(self, other: Findings) -> None:
        """Add the findings of other footage."""
        for topic, finding in other._topics.items():
            self._add(topic, finding)

    def warnings(self) -> Iterator[str]:
        """Yield one warning per damaged file and file with a jump, and one for each other topic."""
        if gaps := self._topics.get(_GAP):
            number = f"{gaps.occurrences:,} gaps; the longest is" if gaps.occurrences > 1 else "1 gap of"
            length = f"{gaps.size:.0f} s" if gaps.size < 3600 else f"{gaps.size / 3600:.1f} hours"
            yield f"{PREFIX}has {number} {length} {gaps.place}"
        for topic, finding in sorted(self._topics.items()):
            first, last = clock(finding.first_seconds), clock(finding.last_seconds)
            if topic.startswith(_DAMAGE):
                when = f"at {first}" if first == last else f"between {first} and {last}"
                yield f"{PREFIX}of {topic.removeprefix(_DAMAGE)} is damaged {when}, so results there may be wrong"
            elif topic.startswith(_JUMP):
                yield (
                    f"{PREFIX}of {topic.removeprefix(_JUMP)} has a timestamp jump at {first}, as after an outage or "
                    "between concatenated recordings; the later frames have no clock time, so counts by period leave "
                    "them out"
                )
        if header := self._topics.get(_HEADER_TIME):
            yield (
                f"{PREFIX}of {header.place} according to its header; if the camera's clock or time zone was wrong, "
                "pass the true time as --start-time"
            )
        if _MORE in self._topics:
            yield f"{PREFIX}of further files is flawed too; see their rows with damaged_footage or after_time_jump"
        yield from (warning for _, warning in self.tracking_warnings())

    def tracking_warnings(self) -> Iterator[tuple[str, str]]:
        """Yield the topic and the text of the warnings that only tracking can show."""
        if sampling := self._topics.get(_SAMPLING):
            yield _SAMPLING, f"{PREFIX}of {sampling.place} is sampled too sparsely: {sampling_warning(sampling.size)}"
        if faint := self._topics.get(_FAINT):
            yield _FAINT, f"{PREFIX}has faint objects: {faint_warning(faint.occurrences, -faint.size)}"

    def _add_header_time(self, video: str, start: datetime) -> None:
        # The largest size wins, so the warning names the earliest file, which is the one that --start-time sets.
        place = f"{video} starts at {start:%Y-%m-%d %H:%M:%S %Z}"
        self._add(_HEADER_TIME, _Finding(1, 0.0, 0.0, -round(start.timestamp()), place))

    def _add_gap(self, seconds: float, place: str) -> None:
        self._add(_GAP, _Finding(1, 0.0, 0.0, round(seconds, 3), place))

    def _add(self, topic: str, finding: _Finding) -> None:
        if topic not in self._topics and " " in topic and len(self._topics) >= MAX_FILES:
            topic = _MORE
        known = self._topics.get(topic)
        self._topics[topic] = finding if known is None else known.merged(finding)


def clock(seconds: float) -> str:
    """Format seconds from the start of a video as a player does, such as `0:03:02.4`."""
    minutes, tenths = divmod(round(10 * seconds), 600)
    return f"{minutes // 60}:{minutes % 60:02}:{tenths / 10:04.1f}"
