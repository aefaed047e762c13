"""One task of a video or segment, and what it keeps from frame to frame."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import functools
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from typing import Any

from PIL import Image

from zoofleet._tracking.ignored import remove_ignored
from zoofleet._tracking.tracker import LOW_SCORE
from zoofleet._tracking.tracking import TrackedTask
from zoofleet._values.tasks import Precision
from zoofleet._wire import kinds
from zoofleet.errors import InvalidMediaError
from zoofleet.v1 import vision_pb2
from zoofleet.worker.api.vision_task import VisionTask
from zoofleet.worker.engine.items import DecodedItem, Item, PreparedItem
from zoofleet.worker.engine.pipeline import Pipeline
from zoofleet.worker.ffmpeg.motion import Settling
from zoofleet.worker.runtime.cache.model_cache import Residency
from zoofleet.worker.runtime.runners.runner import FrameWindow
from zoofleet.worker.runtime.runners.task_runners import runner_type
from zoofleet.worker.video.frames import TakenFrame

__all__ = ["TaskState", "keeps_yuv_for", "min_side_for", "task_state"]


@dataclass(eq=False)
class TaskState:
    """One task of the call, with what it keeps from frame to frame.

    Attributes:
        task: the task.
        options: what it does in the video.
        window: how frames make items of the task's kind.
        stride: frames from the start of one item to that of the next.
        tracker: follows what the task detects; None where nothing is followed.
        kept: the frames of the item that has begun: images, or what was prepared of them if `window.prepares_each`.
        skipped: frames that are still to be left out before the next item begins.
    """

    task: VisionTask
    options: vision_pb2.VideoTaskOptions
    window: FrameWindow
    stride: int
    tracker: TrackedTask | None
    kept: list[Any] = field(default_factory=list)
    skipped: int = 0
    _settling: Settling = field(default_factory=Settling)
    _last: vision_pb2.Result = field(default_factory=vision_pb2.Result)

    async def add(self, image: Image.Image, pipeline: Pipeline, residency: Residency) -> Item | None:
        """Take the next frame, and return the item that it completes, None where more frames must come.

        Args:
            image: the upright frame.
            pipeline: has the threads that preprocess it.
            residency: has the task's model.
        """
        if self.skipped:
            self.skipped -= 1
            return None
        if self.window.prepares_each:
            async with residency.use(self.task.model) as runner:
                prepare = functools.partial(runner.prepare, (image,), self.task.options)
                self.kept.append(await asyncio.get_running_loop().run_in_executor(pipeline.decoders, prepare))
        else:
            self.kept.append(image)
        if len(self.kept) < self.window.size:
            return None
        frames = tuple(self.kept)
        del self.kept[: self.stride]
        self.skipped = max(self.stride - self.window.size, 0)
        return PreparedItem(frames) if self.window.prepares_each else DecodedItem(frames)

    def check_length(self, count: int) -> None:
        """Raise InvalidMediaError if the `count` frames that the task took of a whole video gave no result."""
        if 0 < count < self.window.size:
            advice = "; lower --num-frames" if self.task.kind is kinds.TaskKind.CLASSIFY_CLIP else ""
            raise InvalidMediaError(
                f"{self.task.model} needs {self.window.size} frames for a result, but got only {count}{advice}"
            )

    def needs_model(self, frame: TakenFrame, place: int) -> bool:
        """Return whether the model must run on the next frame, as the task at `place`. Ask once per frame, in order.

        The decoder's own count is not enough, because a live source's frames may be dropped after it.
        """
        return not self.options.motion_gating or self._settling.needs(
            frame.scenes[frame.takers.index(place)], frame.pts
        )

    async def result(
        self, frame: TakenFrame, work: Awaitable[vision_pb2.Result] | None, pipeline: Pipeline
    ) -> vision_pb2.Result:
        """Return the next frame's result without ignored objects. Without `work`, repeat the model's last result."""
        if work is None:
            result = copy.deepcopy(self._last)
            result.item_id = str(frame.index)
            result.duration.Clear()
            if result.HasField("detections"):
                result.detections.reused = True
            pipeline.batcher.measurements.gated_frames += 1
            return result
        result = await work
        if self.options.ignored_regions and result.HasField("detections"):
            remove_ignored(result.detections, self.options.ignored_regions, self.options.center_anchor)
        if self.options.motion_gating:
            self._last = copy.deepcopy(result)  # tracking changes the original
            if result.HasField("error"):  # it may be transient
                self._settling = Settling()
        return result


async def min_side_for(tasks: Sequence[VisionTask], residency: Residency) -> int | None:
    """Return the shorter side down to which frames may be scaled for all tasks. None if any needs full size."""
    largest = 0
    for task in tasks:
        if task.precision is not Precision.FAST or task.subimages is not None:
            return None
        async with residency.use(task.model) as runner:
            if runner.min_side is None:
                return None
            largest = max(largest, runner.min_side)
    return largest


async def keeps_yuv_for(tasks: Sequence[VisionTask], residency: Residency) -> bool:
    """Return whether all tasks make their input straight from YUV."""
    for task in tasks:
        async with residency.use(task.model) as runner:
            if task.subimages is not None or not runner.takes_yuv:
                return False
    return True


def task_state(task: VisionTask, options: vision_pb2.VideoTaskOptions, next_id: int = 1) -> TaskState:
    """Return a task at the start of a video, whose first track gets `next_id`.

    Raises:
        InvalidArgumentError: an option does not fit the task, or a number is out of range.
    """
    window = runner_type(task.model).window(task.options)
    kinds.check_video(options, task.model, task.kind)
    tracker = None
    if options.track:
        threshold = task.options.score_threshold
        tracker = TrackedTask(threshold, options, next_id)
        low = dataclasses.replace(task.options, score_threshold=min(threshold, LOW_SCORE))
        task = dataclasses.replace(task, options=low)
    stride = options.clip_stride or window.size - window.overlap
    return TaskState(task, options, window, stride, tracker)
