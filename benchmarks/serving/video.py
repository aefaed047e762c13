"""Measures `AnalyzeVideo` on a real clip of 1280 x 720 beside what it is made of, taking turns.

First the decoding alone, beside PyAV's own loop. Then several models at once, beside one decode and a plain loop over
batches of the same frames for each model. Last one model by itself, and beside a bulk stream that always has more for
it than the worker takes: there the video should keep three quarters of the device. Its speed falls further where the
bulk's pictures are decoded on the same processor.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import statistics
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from fractions import Fraction
from itertools import islice

import av
import grpc.aio
import psutil
import torch
from av.video.frame import PictureType
from benchmarks.harness.machine import Machine
from benchmarks.harness.media import MEDIA
from benchmarks.serving.interactive import Sent, batches
from PIL import Image

from zoofleet import AsyncClient, Classify
from zoofleet.models import get_model, get_model_weights
from zoofleet.worker import Worker, WorkerConfig

CLIP = MEDIA / "bigbuckbunny.mp4"
MODELS = ("resnet18", "mobilenet_v3_large", "squeezenet1_1")
MODEL_FRAMES = 132
"""All of the clip, so that starting counts for little."""
COPIES = 5
"""How often the clip is decoded in a row, so that starting counts for little."""
BATCH = 16
"""The worker's default for classification."""


def repeated(data: bytes) -> bytes:
    """The clip `COPIES` times in a row, with one key frame, so that its last frame needs all others."""
    file = io.BytesIO()
    with av.open(file, "w", format="matroska") as writer, av.open(io.BytesIO(data), "r") as container:
        source = container.streams.video[0]
        frames = list(container.decode(source))
        options = {"preset": "veryfast", "g": str(COPIES * len(frames)), "sc_threshold": "0"}
        stream = writer.add_stream("libx264", rate=source.average_rate, options=options)
        stream.width, stream.height = source.width, source.height
        for place in range(COPIES * len(frames)):
            frame = frames[place % len(frames)]
            frame.pts, frame.time_base = place, 1 / Fraction(source.average_rate or 25)
            frame.pict_type = PictureType.NONE
            writer.mux(stream.encode(frame))
        writer.mux(stream.encode(None))
    return file.getvalue()


def cpu_seconds() -> float:
    """CPU time of this process and of those that decode for it."""
    return time.process_time() + sum(
        sum(child.cpu_times()[:4])  # its own, and that of those which it has waited for
        for child in psutil.Process().children(recursive=True)
    )


def decode(data: bytes) -> int:
    """PyAV's own loop, with one thread as in the worker. Returns the number of frames."""
    with av.open(io.BytesIO(data), "r") as container:
        container.streams.video[0].codec_context.thread_count = 1
        return sum(1 for _ in container.decode(video=0))


def pictures(data: bytes) -> list[Image.Image]:
    with av.open(io.BytesIO(data), "r") as container:
        container.streams.video[0].codec_context.thread_count = 1
        return [
            Image.fromarray(frame.to_ndarray(format="rgb24"))
            for frame in islice(container.decode(video=0), MODEL_FRAMES)
        ]


class Bare:
    """A model with its weights' transforms, and nothing around them."""

    def __init__(self, name: str) -> None:
        model = get_model(name, weights=None).eval()
        self._model = model.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # torch's stub lacks it
        self._transforms = get_model_weights(name).DEFAULT.transforms()

    @torch.inference_mode()
    def run(self, images: Sequence[Image.Image]) -> None:
        for start in range(0, len(images), BATCH):
            batch = torch.stack([self._transforms(image) for image in images[start : start + BATCH]])
            self._model(batch.contiguous(memory_format=torch.channels_last)).softmax(1)


async def compare(rounds: int, contestants: Mapping[str, Callable[[], Awaitable[None]]], frames: int) -> str:
    """Let two contestants take turns, print the medians of each, and return what the second takes of the first.

    CPU time says more where others use the machine meanwhile.
    """
    times: dict[str, list[tuple[float, float]]] = {name: [] for name in contestants}
    for _ in range(rounds + 1):  # the first one warms up
        for name, run in contestants.items():
            start = time.perf_counter(), cpu_seconds()
            await run()
            times[name].append((time.perf_counter() - start[0], cpu_seconds() - start[1]))
    medians = [[statistics.median(column) for column in zip(*each[1:], strict=True)] for each in times.values()]
    for name, (seconds, cpu) in zip(times, medians, strict=True):
        print(f"  {name:<36} {seconds:7.2f} s  {cpu:7.2f} s of CPU  {frames / seconds:7.1f} frames/s")
    (bare, bare_cpu), (ours, ours_cpu) = medians
    return f"{ours / bare:.2f} times as long, with {ours_cpu / bare_cpu:.2f} times the CPU time"


class Analysis:
    """Calls of `AnalyzeVideo` on a worker in this process."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def run(self, video: bytes, names: Sequence[str], frame_step: int = 1, max_frames: int = 0) -> None:
        tasks = [Classify(f"{name}@random") for name in names]
        async for _ in self._client.analyze_video(video, tasks, frame_step=frame_step, max_frames=max_frames):
            pass

    async def beside_bulk(self, rounds: int, address: str, video: bytes, name: str) -> str:
        """Return which share of the device the analysis has beside a bulk stream for the same model, and its speed."""
        times: tuple[list[float], list[float]] = ([], [])
        shares = []
        async with grpc.aio.insecure_channel(address) as channel:
            for _ in range(rounds):
                for seconds, is_beside in zip(times, (False, True), strict=True):
                    bulk = Sent(channel, f"{name}@random", bulk=True)
                    flooding = asyncio.create_task(bulk.flood() if is_beside else asyncio.sleep(0))
                    await asyncio.sleep(1)  # until it has filled the worker
                    start = time.perf_counter()
                    with batches() as ran:
                        await self.run(video, [name], max_frames=MODEL_FRAMES)
                    seconds.append(time.perf_counter() - start)
                    if is_beside:
                        while not ran[0].interactive_share:  # until it has decoded a frame
                            del ran[0]
                        used = sum(batch.seconds * batch.interactive_share for batch in ran)
                        shares.append(used / sum(batch.seconds for batch in ran))
                    bulk.cancel()
                    flooding.cancel()
                    await asyncio.wait([flooding])
        alone, beside = map(statistics.median, times)
        rates = f"alone {MODEL_FRAMES / alone:.1f} frames/s, beside bulk {MODEL_FRAMES / beside:.1f}"
        return f"  {statistics.median(shares):.0%} of the device; {rates}: {alone / beside:.0%}"


async def main(rounds: int) -> None:
    data = CLIP.read_bytes()
    long = repeated(data)
    frames = decode(long)
    torch.set_num_threads(1)  # threads that wait for each other would measure who else uses the machine
    worker = Worker(WorkerConfig(schedulers=(), device="cpu", threads=1))
    await worker.start()
    async with AsyncClient(worker.address) as client:
        analysis = Analysis(client)

        async def plain() -> None:
            decode(long)

        print(f"{Machine.here()}\n{CLIP.name}, median of {rounds} rounds\n\nDecoding")
        # The last frame is one of the two, so that all have to be decoded.
        contestants = {
            "PyAV": plain,
            "AnalyzeVideo, two frames analysed": lambda: analysis.run(long, MODELS[-1:], frame_step=frames - 1),
        }
        print(f"  {await compare(rounds, contestants, frames)}\n\n{', '.join(MODELS)}", flush=True)

        models = [Bare(name) for name in MODELS]

        async def each_alone() -> None:
            images = pictures(data)
            for model in models:
                model.run(images)

        contestants = {
            "one decode, then each model alone": each_alone,
            "AnalyzeVideo": lambda: analysis.run(data, MODELS, max_frames=MODEL_FRAMES),
        }
        print(f"  {await compare(rounds, contestants, MODEL_FRAMES)}\n\n{MODELS[0]}", flush=True)
        print(await analysis.beside_bulk(rounds, worker.address, data, MODELS[0]))
    await worker.stop()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    asyncio.run(main(parser.parse_args().rounds))
