"""Outputs of jobs of videos: a record for each frame and model.

Whoever follows objects must have seen all frames before. What is known after a part follows from the log, as the part
does: so it is kept in memory only, and a replica that goes on with the output of another makes it anew.
"""

from __future__ import annotations

import asyncio
import copy
import time
from collections.abc import Iterable, Iterator
from typing import Any, Final

from google.protobuf.message import DecodeError

from zoofleet._outputs.parts import BREATH, rows_of_frame
from zoofleet._tracking.frames_in_order import FramesInOrder
from zoofleet._values.attachments import attachments_of
from zoofleet._values.results import Result
from zoofleet._values.video import FrameResults
from zoofleet.errors import DataLossError, UnavailableError, ZoofleetError
from zoofleet.scheduler.outputs.log import Slice, read_slice
from zoofleet.scheduler.queue.output_state import OutputRecord
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.v1 import vision_pb2

_KEPT: Final = 64
"""Jobs whose objects a replica has in mind between two parts."""


class FollowedJobs:
    """The jobs of videos whose outputs this replica writes.

    Args:
        queue: the queue that results are read from.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._kept: dict[str, tuple[int, FramesInOrder]] = {}

    async def frames(self, job: JobRecord, output: OutputRecord) -> FramesInOrder | None:
        """Return what has seen the results of all parts that are written; None unless the items are segments.

        Raises what `read_slice` raises.
        """
        tasks = job.spec.tasks
        if not tasks[0].HasField("video") or job.ranges is not None:
            return None
        load = self._queue.attachments.loader(job)
        if job.spec.output.amends:  # tracks cannot be continued into a single segment
            return FramesInOrder((), only_tracked=True, load=load)
        if not any(task.video.track for task in tasks):
            return FramesInOrder(tasks, only_tracked=True, load=load)
        parts, frames = self._kept.get(job.job_id, (-1, None))
        if frames is None or parts != output.parts:
            frames, cursor = FramesInOrder(tasks, only_tracked=True, load=load), "0"
            for _ in range(output.parts):
                part = await read_slice(self._queue, job, cursor, output.rule)
                await asyncio.to_thread(_pass_over, part, frames)
                cursor = part.cursor
            self.keep(job, output.parts, frames)
        return await asyncio.to_thread(copy.deepcopy, frames)  # the part may have to be written again

    def keep(self, job: JobRecord, parts: int, frames: FramesInOrder) -> None:
        """Take what has seen the results of so many parts, for the next one."""
        self._kept.pop(job.job_id, None)
        self._kept[job.job_id] = parts, frames
        if len(self._kept) > _KEPT:
            del self._kept[next(iter(self._kept))]

    def forget(self, job: JobRecord) -> None:
        """Forget a job whose output is written."""
        self._kept.pop(job.job_id, None)


def _pass_over(part: Slice, frames: FramesInOrder) -> None:
    # Attachments may have been dropped, and no tracks depend on them.
    results = (each for each in part.results if not attachments_of(vision_pb2.Result.FromString(each)))
    for _ in read_frames(results, frames, last=part.last):
        time.sleep(BREATH)


def read_frames(
    results: Iterable[bytes], frames: FramesInOrder, *, last: bool, arrays: bool = False
) -> Iterator[tuple[int, Result, dict[str, Any], str]]:
    """Yield what there is of each frame and model, in frame order where objects are followed.

    Args:
        results: the serialized results of segments.
        frames: has seen all results before these.
        last: whether no others follow.
        arrays: as for `record_of`.

    Yields:
        The place among `results` of the one that it came with, the frame's result, its record, and a harmless name.
    """
    place = 0
    for place, data in enumerate(results):
        message = vision_pb2.Result()
        try:
            message.ParseFromString(data)
            for frame in frames.add(message):
                yield from rows_of_frame(place, frame, arrays=arrays)
        except UnavailableError:  # an attachment cannot be read, so the part must wait
            raise
        except (DecodeError, ZoofleetError, ValueError) as error:
            broken = Result(message.item_id, message.model, DataLossError(f"a broken result: {error}"))
            yield from rows_of_frame(place, FrameResults(0, 0.0, (broken,), video=message.item_id), arrays=arrays)
    for frame in frames.rest() if last else ():
        yield from rows_of_frame(place, frame, arrays=arrays)
