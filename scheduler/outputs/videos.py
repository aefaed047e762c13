"""Outputs of jobs of videos: a record for each frame and model, and COCO's data sets with videos and tracks.

Whoever follows objects must have seen all frames before. What is known after a part follows from the log, as the part
does: so it is kept in memory only, and a replica that goes on with the output of another makes it anew.
"""

from __future__ import annotations

import asyncio
import copy
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from google.protobuf.message import DecodeError

from zoofleet._formats.records import harmless_name, record_of
from zoofleet._tracking.frames_in_order import FramesInOrder
from zoofleet._values.results import Result
from zoofleet._values.video import FrameResults
from zoofleet.errors import DataLossError, ZoofleetError
from zoofleet.scheduler.outputs.log import Slice, read_slice
from zoofleet.scheduler.queue.output_state import OutputRecord
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.v1 import vision_pb2

BREATH: Final = 0.0001
"""Seconds after each result in which the event loop gets the interpreter. Otherwise it waits 5 ms for it each time."""

_PART_IDS: Final = 1 << 32
"""Ids of images, and of annotations, that each part has for itself: those of two million parts are exact in doubles."""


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
        """Return what has seen the results of all parts that are written; None where the job is not of videos.

        Raises what `read_slice` raises.
        """
        tasks = job.spec.tasks
        if not tasks[0].HasField("video"):
            return None
        if not any(task.video.track for task in tasks):
            return FramesInOrder(tasks, only_tracked=True)
        parts, frames = self._kept.get(job.job_id, (-1, None))
        if frames is None or parts != output.parts:
            frames, cursor = FramesInOrder(tasks, only_tracked=True), "0"
            for _ in range(output.parts):
                part = await read_slice(self._queue, job, cursor, output.rule)
                await asyncio.to_thread(_pass_over, part, frames)
                cursor = part.cursor
            self.keep(job, output.parts, frames)
        return copy.deepcopy(frames)  # the part may have to be written again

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
    for _ in read_frames(part.results, frames, last=part.last):
        time.sleep(BREATH)


def read_frames(
    results: Iterable[bytes], frames: FramesInOrder, *, last: bool
) -> Iterator[tuple[int, Result, dict[str, Any], str]]:
    """Yield what there is of each frame and model, in frame order where objects are followed.

    Args:
        results: the serialized results of segments.
        frames: has seen all results before these.
        last: whether no others follow.

    Yields:
        The place among `results` of the one that it came with, the frame's result, its record, and a harmless name.
    """
    place = 0
    for place, data in enumerate(results):
        message = vision_pb2.Result()
        try:
            message.ParseFromString(data)
            for frame in frames.add(message):
                yield from _rows(place, frame)
        except (DecodeError, ZoofleetError, ValueError) as error:
            broken = Result(message.item_id, message.model, DataLossError(f"a broken result: {error}"))
            yield from _rows(place, FrameResults(0, 0.0, (broken,), video=message.item_id))
    for frame in frames.rest() if last else ():
        yield from _rows(place, frame)


def _rows(place: int, frame: FrameResults) -> Iterator[tuple[int, Result, dict[str, Any], str]]:
    for result in frame.results:
        record = {
            "video": frame.video,
            "frame": frame.frame_index,
            "pts": round(frame.pts, 6),
            "ticks": frame.ticks,
            "key_frame": frame.key_frame,
        }
        record |= record_of(result)
        del record["item"]
        yield place, result, record, f"{harmless_name(frame.video)[-80:]}-{frame.frame_index}"


def coco_data_set(
    number: int, records: Iterable[Mapping[str, Any]], video_id: Callable[[str], int]
) -> tuple[dict[str, Any], list[Any]]:
    """Return a part as a data set of COCO's with `videos`, and the errors.

    Args:
        number: the part's number, from 0.
        records: those of the frames, each of which has one.
        video_id: returns the id of a video by its name.
    """
    videos: dict[str, dict[str, Any]] = {}
    categories: dict[int, str] = {}
    images: list[dict[str, Any]] = []
    annotations: list[dict[str, Any]] = []
    errors = []
    for record in records:
        if "error" in record:
            errors.append(record)
            continue
        name, (height, width) = record["video"], record["image_size"]
        video = videos.setdefault(name, {"id": video_id(name), "name": name, "width": width, "height": height})
        image = {
            "id": number * _PART_IDS + len(images) + 1,
            "video_id": video["id"],
            "frame_index": record["frame"],
            "pts": record["pts"],
            "file_name": f"{name}#{record['frame']}",
            "width": width,
            "height": height,
        }
        images.append(image)
        categories |= zip(record["labels"], record["categories"], strict=True)
        for place in range(len(record["boxes"])):
            identity = {"id": number * _PART_IDS + len(annotations) + 1, "video_id": video["id"]}
            annotations.append(identity | _annotation(record, place, image["id"]))
    return {
        "videos": list(videos.values()),
        "categories": [{"id": label, "name": name} for label, name in sorted(categories.items())],
        "images": images,
        "annotations": annotations,
    }, errors


def _annotation(record: Mapping[str, Any], place: int, image_id: int) -> dict[str, Any]:
    x0, y0, x1, y1 = record["boxes"][place]
    annotation = {
        "image_id": image_id,
        "category_id": record["labels"][place],
        "bbox": [x0, y0, round(x1 - x0, 2), round(y1 - y0, 2)],
        "area": record["areas"][place] if "areas" in record else round((x1 - x0) * (y1 - y0), 2),
        "iscrowd": 0,
        "score": record["scores"][place],
    }
    if "track_ids" in record:
        annotation["track_id"] = record["track_ids"][place]
    if "masks" in record:
        annotation["segmentation"] = record["masks"][place]
    if "keypoints" in record:
        points = record["keypoints"][place]
        annotation["keypoints"] = [number for point in points for number in point]
        annotation["num_keypoints"] = sum(point[2] > 0 for point in points)
    return annotation
