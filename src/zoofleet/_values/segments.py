"""Long videos as the items of a job: each is a segment, which one worker analyses by itself."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, BinaryIO, Final

import numpy as np
import numpy.typing as npt

from zoofleet._catalog import ModelName
from zoofleet._values.segment_items import segment_item
from zoofleet._wire.kinds import TaskKind, kind_of
from zoofleet._wire.limits import SEGMENT_FRAMES, SEGMENT_RESULT_BYTES
from zoofleet._wire.sampling import Times, rule
from zoofleet._wire.status import to_status
from zoofleet.errors import InvalidMediaError
from zoofleet.v1 import vision_pb2

if TYPE_CHECKING:
    from zoofleet._media.video.cutting import Run, VideoIndex

__all__ = ["SegmentedVideo"]

_FLOW_BYTES: Final = 8
"""Most bytes of a pixel's flow, in any encoding."""


class SegmentedVideo:
    """A video with the segments that a job's tasks need of it.

    Args:
        name: the video's name in the results.
        index: the video's frames.
        tasks: the job's tasks, each with `video`.
        most_frames: most frames of a segment, 1 or more.

    Attributes:
        seconds: the time of the last frame.
        last_taken: the last frame that a task takes.
    """

    def __init__(
        self, name: str, index: VideoIndex, tasks: Sequence[vision_pb2.Task], most_frames: int = SEGMENT_FRAMES
    ) -> None:
        self._name = name
        self._index = index
        self._keys = frozenset(index.packets[index.is_key].tolist())
        self._samplings = [_Sampling(task, index) for task in tasks]
        self._most_frames = _most(index, tasks, most_frames)
        self.seconds = float(index.seconds[-1])
        self.last_taken = max(
            (int(sampling.frames[-1]) for sampling in self._samplings if len(sampling.frames)), default=0
        )

    def items(
        self, file: BinaryIO, first_frame: int = 0, on_packet: Callable[[], object] = lambda: None
    ) -> Iterator[vision_pb2.Item]:
        """Yield the segments in order.

        Args:
            file: the video.
            first_frame: leave out the segments before the one that begins there.
            on_packet: called for each packet that is read, as a sign that it goes on.

        Raises:
            InvalidMediaError: the file has changed, and lacks some of the packets.
        """
        from zoofleet._media.video.cutting import cut, runs_of

        runs = runs_of(
            self._index,
            self._most_frames,
            lambda start: min(sampling.first_needed(start) for sampling in self._samplings),
        )
        for run, packets in cut(file, (run for run in runs if run.start >= first_frame), on_packet):
            segment = _segment(self._index, run, self._samplings)
            for place, packet in enumerate(packets, run.first_packet):
                segment.packets.add(data=packet.data, pts=packet.pts, dts=packet.dts, is_key=place in self._keys)
            yield segment_item(self._name, run.start, run.end, segment)


def _most(index: VideoIndex, tasks: Iterable[vision_pb2.Task], most_frames: int) -> int:
    """Return the most frames of a segment, whose flows travel as one result."""
    if TaskKind.ESTIMATE_FLOW not in {kind_of(ModelName.parse(task.model)) for task in tasks}:
        return most_frames
    flow_bytes = _FLOW_BYTES * index.codec.width * index.codec.height
    return max(min(most_frames, SEGMENT_RESULT_BYTES // flow_bytes), 1)


class _Sampling:
    """The frames that a task takes of a whole video.

    Args:
        task: the task.
        index: the video's frames.
    """

    def __init__(self, task: vision_pb2.Task, index: VideoIndex) -> None:
        self.options = task.video
        takes = rule(task.video)
        times = zip(index.seconds.tolist(), index.is_key.tolist(), strict=True)
        self.frames = np.array(
            [place for place, (pts, is_key) in enumerate(times) if takes(Times(place, pts, is_key))], np.int64
        )
        kind = kind_of(ModelName.parse(task.model))
        default = next((option.default for option in kind.options if option.name == "num_frames"), 0)
        self._size = 2 if kind is TaskKind.ESTIMATE_FLOW else task.classify_clip.num_frames or int(default) or 1
        self._stride = task.video.clip_stride or (1 if kind is TaskKind.ESTIMATE_FLOW else self._size)

    def first_needed(self, start: int) -> int:
        """Return the first frame that is needed for the results of `start` and of those after it."""
        earlier = int(np.searchsorted(self.frames, start))
        # The first clip, or pair, that is not complete before `start`.
        clip = max(-(-(earlier - self._size + 1) // self._stride), 0)
        begin = clip * self._stride
        return int(self.frames[begin]) if begin < earlier else start


def _segment(index: VideoIndex, run: Run, samplings: Iterable[_Sampling]) -> vision_pb2.VideoSegment:
    """Return a segment without its packets."""
    segment = vision_pb2.VideoSegment(
        codec=vision_pb2.VideoCodec(**asdict(index.codec)),
        frame_packets=(index.packets[run.context : run.end] - run.first_packet).tolist(),
        frame_seconds=index.seconds[run.context : run.end].tolist(),
        first_frame=run.context,
        context_count=run.start - run.context,
    )
    for sampling in samplings:
        if all(taken.options != sampling.options for taken in segment.taken):
            first, end = np.searchsorted(sampling.frames, (run.context, run.end)).tolist()
            frames: npt.NDArray[np.int64] = sampling.frames[first:end] - run.context
            segment.taken.add(options=sampling.options, earlier_count=first, frames=frames.tolist())
    if index.damage is not None and run.end == len(index):
        segment.error.CopyFrom(to_status(InvalidMediaError(index.damage)))
    return segment
