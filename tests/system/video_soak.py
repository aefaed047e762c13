"""Streams of videos that are opened and cancelled at random, after which nothing of them may be left in the worker.

`scripts/soak-videos` runs it on a worker of its own; `test_live_video.py` has a short run.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import grpc.aio
import psutil
from tests.support.camera import Camera
from tests.support.ports import free_port
from tests.support.video_files import KINDS
from tests.support.waiting import until
from tests.support.worker.calls import analyze

from zoofleet.v1 import vision_pb2, vision_pb2_grpc

TASK = vision_pb2.Task(model="squeezenet1_1@random")
AT_ONCE = 12
POOL_THREADS = min(32, (os.cpu_count() or 1) + 4)
"""Threads that asyncio starts for calls that block, and keeps."""


def left(process: psutil.Process) -> Counter[str]:
    """What a worker has of its streams: processes, sockets, files without a name, and shared memory."""
    found = Counter(decoder.name() for server in process.children() for decoder in server.children())
    for path in Path(f"/proc/{process.pid}/fd").iterdir():
        try:
            target = str(path.readlink())
        except FileNotFoundError:  # closed meanwhile
            continue
        found[re.sub(r"\d+", "N", target)] += target.startswith("socket:") or target.endswith("(deleted)")
    found["mapped frames"] = Path(f"/proc/{process.pid}/maps").read_text().count("memfd:frames")
    found["threads"] = process.num_threads()
    return found


async def soak(process: psutil.Process, address: str, camera: str, count: int, chance: random.Random) -> None:
    """Open streams on a worker and cancel them at any moment; return once nothing of them is left.

    Args:
        process: the worker's process.
        address: where it listens.
        camera: the URI of a live source that it may watch.
        count: number of streams.
        chance: makes all choices.

    Raises:
        AssertionError: something is left after five minutes, or the worker does not analyse a video any more.
    """
    data = {name: KINDS[name]() for name in ("ts", "mp4, index at the end")}

    async def leave(channel: grpc.aio.Channel) -> None:
        live = vision_pb2.LiveOptions() if chance.random() < 0.6 else None
        remote = live is not None and chance.random() < 0.5
        header = vision_pb2.VideoHeader(tasks=[TASK], live=live, uri=camera if remote else "")
        call = vision_pb2_grpc.VisionStub(channel).AnalyzeVideo()
        await call.write(vision_pb2.AnalyzeVideoRequest(header=header))
        if not remote:
            part = data[chance.choice([*data])]
            await call.write(vision_pb2.AnalyzeVideoRequest(data=part[: chance.randrange(len(part) + 1)]))
            if chance.random() < 0.3:
                await call.done_writing()
        await asyncio.sleep(chance.random() ** 2)
        call.cancel()

    async def leave_some(channel: grpc.aio.Channel, some: int) -> None:
        await asyncio.gather(*(leave(channel) for _ in range(some)))

    async with grpc.aio.insecure_channel(address) as channel:
        await leave_some(channel, AT_ONCE)  # from here on all threads are there that stay
        await analyze(address, vision_pb2.VideoHeader(tasks=[TASK]), data["ts"])
        await until(lambda: not any(server.children() for server in process.children()))
        before = left(process) + Counter(threads=POOL_THREADS)
        for start in range(0, count, AT_ONCE):
            await leave_some(channel, min(AT_ONCE, count - start))
        try:
            async with asyncio.timeout(300):
                await until(lambda: left(process) <= before)
        except TimeoutError:
            raise AssertionError(f"left over: {left(process) - before}") from None
    responses = await analyze(address, vision_pb2.VideoHeader(tasks=[TASK]), data["ts"])
    assert sum(response.HasField("frame") for response in responses) == 40


async def watch(worker: int, address: str, camera: str, count: int, seed: int) -> None:
    """Run a short soak and the whole one, and print what the worker has after each."""
    async with grpc.aio.insecure_channel(address) as channel:
        await channel.channel_ready()
    process, chance = psutil.Process(worker), random.Random(seed)
    print(f"seed {seed}", flush=True)
    for some in (min(count, 50), count):
        began = time.monotonic()
        await soak(process, address, camera, some, chance)
        memory = process.memory_info().rss >> 20
        print(f"{some} streams, {time.monotonic() - began:.0f} s: {memory} MiB, {dict(+left(process))}", flush=True)


def main() -> None:
    """Run it on a worker of its own."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--streams", type=int, default=500)
    parser.add_argument("--seed", type=int, default=random.randrange(1000))
    arguments = parser.parse_args()
    address = f"127.0.0.1:{free_port()}"
    with tempfile.TemporaryDirectory() as folder:
        camera = Camera(Path(folder))
        command = [sys.executable, "-m", "zoofleet", "worker", "--standalone", "--address", address]
        with subprocess.Popen([*command, "--uri-prefix", camera.uri, "--device", "cpu", "--threads", "1"]) as worker:
            try:
                asyncio.run(watch(worker.pid, address, camera.uri, arguments.streams, arguments.seed))
            finally:
                worker.terminate()
                camera.kill()


if __name__ == "__main__":
    main()
