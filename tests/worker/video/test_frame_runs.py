"""Frames that enter the pipeline in runs."""

from __future__ import annotations

import asyncio
import threading

from google.rpc import code_pb2
from PIL import Image

from zoofleet import Classify
from zoofleet._wire.kinds import resolve
from zoofleet.worker import Worker
from zoofleet.worker.api.frame_runs import FrameRuns
from zoofleet.worker.api.vision_task import VisionTask
from zoofleet.worker.engine.items import DecodedItem


async def test_runs_keep_their_order_and_drop_late_and_cancelled_frames(worker: Worker, batches: list[int]) -> None:
    pipeline = worker._pipeline
    task = VisionTask.from_resolved(*resolve(Classify("mobilenet_v3_large@random").to_proto()), bulk=True)

    def gathered(deadline: int | None = None) -> FrameRuns:
        runs = FrameRuns(pipeline, task, deadline)
        for color in ("red", "blue"):
            runs.add(color, DecodedItem([Image.new("RGB", (32, 32), color)]))
        return runs

    async def outcomes(runs: FrameRuns) -> list[tuple[str, int]]:
        return [(result.item_id, result.error.code) for result in (await runs.next(), await runs.next())]

    for _ in range(2):  # the first run loads the model
        assert await outcomes(gathered()) == [("red", code_pb2.OK), ("blue", code_pb2.OK)]

    gate = threading.Barrier(2, timeout=60)

    def hold_device() -> None:
        gate.wait()
        gate.wait()

    pipeline.batcher.between_batches(task.model, hold_device)
    await asyncio.to_thread(gate.wait)
    cancelled = gathered()
    cancelled.post()
    cancelled.close()
    gate.wait()

    late = code_pb2.DEADLINE_EXCEEDED
    assert await outcomes(gathered(deadline=1)) == [("red", late), ("blue", late)]
    assert sum(batches) == 4
