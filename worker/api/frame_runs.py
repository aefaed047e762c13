"""Passes the frames of a segment to the pipeline in runs."""

from __future__ import annotations

import asyncio
import functools
import time
from collections import deque
from collections.abc import Sequence

from zoofleet._values.outcomes.batch import Outcomes
from zoofleet.v1 import vision_pb2
from zoofleet.worker.api.vision_task import VisionTask
from zoofleet.worker.engine.items import Item
from zoofleet.worker.engine.pipeline import Pipeline
from zoofleet.worker.engine.work import AwaitedWork, Spec


class _FrameWork(AwaitedWork):
    __slots__ = ("item_id", "task")

    def __init__(self, task: VisionTask, spec: Spec, item_id: str) -> None:
        super().__init__(spec, functools.partial(task.result, item_id, time.monotonic()))
        self.item_id = item_id
        self.task: asyncio.Task[vision_pb2.Result] | None = None


class FrameRuns:
    """Gathers the items of one task into runs, and returns their results in order. `close` it in the end."""

    def __init__(self, pipeline: Pipeline, task: VisionTask, deadline: int | None) -> None:
        self._pipeline = pipeline
        self._task = task
        encode_batch = None if task.has_png_masks else self._encode_batch
        self._spec = Spec(task.model, task.options, task.precision, task.bulk, deadline, encode_batch=encode_batch)
        self._run: list[tuple[_FrameWork, Item]] = []
        self._posted: deque[_FrameWork] = deque()

    def add(self, item_id: str, item: Item) -> None:
        """Add an item to the next run."""
        self._run.append((_FrameWork(self._task, self._spec, item_id), item))

    def post(self) -> None:
        """Start the run. An asyncio task takes each item if it has tiles or crops, or if the model must be loaded."""
        run, self._run = self._run, []
        self._posted.extend(work for work, _ in run)
        if run and (self._task.subimages is not None or not self._pipeline.post(run)):
            for work, item in run:
                work.task = asyncio.create_task(self._task.run(self._pipeline, work.item_id, item, self._spec.deadline))

    async def next(self) -> vision_pb2.Result:
        """Return the result of the oldest item, starting its run if necessary."""
        if not self._posted:
            self.post()
        work = self._posted[0]
        result: vision_pb2.Result = await (work.task or work.answered)
        self._posted.popleft()
        return result

    def close(self) -> None:
        """Drop all items that have not begun to run."""
        self._run.clear()
        while self._posted:
            work = self._posted.pop()
            (work.task or work).cancel()

    def _encode_batch(self, works: Sequence[_FrameWork], outcomes: Outcomes) -> list[vision_pb2.Result]:
        results = list(map(vision_pb2.Result.FromString, self._task.results(works, outcomes).serialized()))
        for work, result in zip(works, results, strict=True):
            result.item_id = work.item_id
        return results
