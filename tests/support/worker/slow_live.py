"""Watches a live source with a model half as fast as the source, and says how late the results were.

    python -m tests.support.worker.slow_live --seconds 300

Ends with exit code 1 where a frame is neither analysed nor counted as dropped.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import grpc.aio
import numpy as np
from tests.support.video_files import video

from zoofleet import FrameResults
from zoofleet.v1 import vision_pb2, vision_pb2_grpc
from zoofleet.worker import Worker, WorkerConfig
from zoofleet.worker.engine.batcher import Batcher
from zoofleet.worker.engine.fair_queue import Entry

TASK: Final = vision_pb2.Task(model="squeezenet1_1@random")
_RATE: Final = 25
"""Frames a second of the source."""


@contextmanager
def slow_models(seconds: float) -> Iterator[None]:
    """Have every model of this process take so many seconds longer for each frame."""
    forward = Batcher._forward

    def slow(self: Batcher, batch: list[Entry]) -> Any:
        time.sleep(seconds * len(batch))
        return forward(self, batch)

    Batcher._forward = slow  # type: ignore[method-assign]
    try:
        yield
    finally:
        Batcher._forward = forward  # type: ignore[method-assign]


async def watch(address: str, count: int, max_delay: float) -> tuple[list[FrameResults], vision_pb2.VideoSummary]:
    """Send a video at its own pace as a live source, and return what comes back.

    Args:
        address: the worker's address.
        count: number of the video's frames.
        max_delay: how late results may be, in seconds.
    """
    data = video("mpegts", "libx264", options={"g": "12", "preset": "ultrafast", "bf": "0"}, count=count)
    header = vision_pb2.VideoHeader(tasks=[TASK], live=vision_pb2.LiveOptions())
    header.live.max_delay.FromNanoseconds(round(max_delay * 1e9))

    async def requests() -> AsyncIterator[vision_pb2.AnalyzeVideoRequest]:
        yield vision_pb2.AnalyzeVideoRequest(header=header)
        started = time.monotonic()
        for place in range(count):
            yield vision_pb2.AnalyzeVideoRequest(
                data=data[place * len(data) // count : (place + 1) * len(data) // count]
            )
            await asyncio.sleep(started + (place + 1) / _RATE - time.monotonic())

    async with grpc.aio.insecure_channel(address) as channel:
        responses = [response async for response in vision_pb2_grpc.VisionStub(channel).AnalyzeVideo(requests())]
    frames = [FrameResults.from_proto(each.frame) for each in responses if each.HasField("frame")]
    return frames, responses[-1].summary


def lost(frames: Sequence[FrameResults], dropped_count: int, count: int) -> int:
    """Return how many of `count` frames are neither there nor counted as dropped, one by one and in all."""
    expected = 0
    unexplained = 0
    for frame in frames:
        unexplained += abs(frame.frame_index - expected - frame.dropped_frame_count)
        expected = frame.frame_index + 1
    return unexplained + abs(count - len(frames) - dropped_count)


async def check(seconds: float, max_delay: float) -> bool:
    """Watch for so long, print what came, and return whether all frames are accounted for."""
    count = round(seconds * _RATE)
    worker = Worker(WorkerConfig(schedulers=(), device="cpu", threads=1))
    await worker.start()
    with slow_models(2 / _RATE):
        frames, summary = await watch(worker.address, count, max_delay)
    await worker.stop()
    delays = np.array([frame.latency for frame in frames])
    middle, most = np.quantile(delays, (0.5, 0.99)).tolist()
    missing = lost(frames, summary.dropped_frame_count, count)
    print(f"{count} frames in {seconds:g} s: {len(frames)} analysed, {summary.dropped_frame_count} dropped")
    print(f"{missing} neither analysed nor counted as dropped")
    print(f"delay of results: median {middle:.3f} s, 99 % {most:.3f} s, longest {delays.max():.3f} s")
    print(f"{(delays > max_delay).sum()} of {len(frames)} were later than {max_delay:g} s")
    return not missing and not summary.HasField("error")


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=300, help="how long the source plays")
    parser.add_argument("--max-delay", type=float, default=1.0, help="how late results may be, in seconds")
    arguments = parser.parse_args()
    sys.exit(not asyncio.run(check(arguments.seconds, arguments.max_delay)))


if __name__ == "__main__":
    main()
