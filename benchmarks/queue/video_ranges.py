"""Measures what counting jobs of ranges cost a scheduler and Redis, and how many videos a night opens.

The worker is real, but its detector only finds bright areas. Opened files are recognized by their access times.
"""

from __future__ import annotations

import argparse
import math
import os
import tempfile
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import psutil
import redis
from tests.support import footage
from tests.support.range_cluster import DETECTOR, RangeCluster

from zoofleet import Client, Detect, JobState, Line, Manifest, Output, OutputFormat, Recording, VideoTask, Zone
from zoofleet._local.redis_server import RedisServer

_TASK = VideoTask(
    Detect(DETECTOR),
    lines=[Line.parse("mid=0.5,1,0.5,0")],
    zones=[Zone.parse("left=0,0,0.5,0,0.5,1,0,1")],
    recording=Recording(layout="{camera}/%s"),
)
_FILE_FRAMES = 300
_IDLE_SECONDS = 10


def _crowd(index: int, _seed: int) -> npt.NDArray[np.uint8]:
    pixels = np.zeros((160, 64), np.uint8)
    for row in range(20):
        x = round(32 + 20 * math.cos(math.pi * index / 50 + row))
        pixels[8 * row : 8 * row + 6, x - 6 : x + 6] = 255
    return pixels


def _noise(index: int, _seed: int) -> npt.NDArray[np.uint8]:
    """Return a frame of about 25 KB, as at 5 Mbit/s and 25 frames/s."""
    return np.random.default_rng(index).integers(0, 100, (128, 176), np.uint8)


def _record(folder: Path, sample: Path, frames: int, numbers: range) -> list[Path]:
    """Copy a video as the consecutive files of two cameras."""
    data, paths = sample.read_bytes(), []
    for number in numbers:
        paths.append(folder / f"camera-{number % 2}/{footage.time_of(number // 2 * frames).timestamp():.0f}.mp4")
        paths[-1].parent.mkdir(parents=True, exist_ok=True)
        paths[-1].write_bytes(data)
    return paths


class _Servers:
    def __init__(self, client: Client, scheduler: int, redis_url: str) -> None:
        with redis.Redis.from_url(redis_url) as connection:
            self._processes = [psutil.Process(scheduler), psutil.Process(connection.info()["process_id"])]
        self._client = client
        before = self._cpu()
        time.sleep(_IDLE_SECONDS)
        self._idle = (self._cpu() - before) / _IDLE_SECONDS

    def _cpu(self) -> float:
        family = [each for process in self._processes for each in (process, *process.children(recursive=True))]
        return sum(sum(each.cpu_times()[:4]) for each in family)

    def run(self, archive: Path, form: OutputFormat, frame_step: int = 1) -> float:
        """Run a job, and return the CPU seconds of the scheduler and Redis beyond their idle ones."""
        cpu, start = self._cpu(), time.monotonic()
        output, tasks = Output(f"{archive.as_uri()}-{form.name}", form), [replace(_TASK, frame_step=frame_step)]
        job = self._client.create_job(Manifest(f"{archive.as_uri()}/"), tasks, output=output)
        job = self._client.wait_output(job.name)
        if job.state is not JobState.SUCCEEDED or job.error_count:
            raise SystemExit(f"the job failed: {job}")
        return self._cpu() - cpu - self._idle * (time.monotonic() - start)


def _per_frame(servers: _Servers, folder: Path, frames: int) -> None:
    sample, count = footage.write(folder / "crowd.mp4", range(_FILE_FRAMES), draw=_crowd), frames // _FILE_FRAMES
    _record(folder / "warm-up", sample, _FILE_FRAMES, range(1))
    servers.run(folder / "warm-up", OutputFormat.DELTA)
    _record(folder / "crowd", sample, _FILE_FRAMES, range(count))
    for form in (OutputFormat.PARQUET, OutputFormat.DELTA):
        seconds = servers.run(folder / "crowd", form)
        print(f"20 objects to {form.name}: {1e6 * seconds / count / _FILE_FRAMES:.0f} µs per frame", flush=True)


def _per_gigabyte(servers: _Servers, folder: Path, gigabytes: float) -> None:
    sample = footage.write(folder / "noise.mp4", range(1500), draw=_noise, g="50")
    size = sample.stat().st_size / 1e9
    paths = _record(folder / "noise", sample, 1500, range(math.ceil(gigabytes / size)))
    seconds = servers.run(folder / "noise", OutputFormat.PARQUET, frame_step=50)
    print(f"{len(paths)} files of {1000 * size:.0f} MB: {seconds / len(paths) / size:.2f} s per GB", flush=True)


def _night(servers: _Servers, folder: Path, files: int) -> None:
    sample, archive = footage.write(folder / "second.mp4", range(footage.RATE)), folder / "nights"
    step = footage.RATE
    paths = _record(archive, sample, footage.RATE, range(files))
    servers.run(archive, OutputFormat.DELTA, step)
    paths += _record(archive, sample, footage.RATE, range(files, files + 10))
    for path in paths:
        os.utime(path, ns=(0, path.stat().st_mtime_ns))
    seconds = servers.run(archive, OutputFormat.DELTA, step)
    opened = sum(path.stat().st_atime_ns > 0 for path in paths)
    print(f"10 files added to {files}: {opened} opened, {seconds:.1f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--frames", type=int, default=24_000)
    parser.add_argument("--gigabytes", type=float, default=2)
    parser.add_argument("--files", type=int, default=10_000)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as name,
        RedisServer((folder := Path(name)) / "redis") as server,
        closing(RangeCluster(server.url, folder)) as cluster,
    ):
        cluster.start_schedulers(1, "--heartbeat-interval", "2", "--sweep-interval", "1")
        cluster.start_worker("a")
        with Client(cluster.addresses[0]) as client:
            servers = _Servers(client, cluster.processes["scheduler-0"].pid, server.url)
            _per_frame(servers, folder, options.frames)
            _per_gigabyte(servers, folder, options.gigabytes)
            _night(servers, folder, options.files)


if __name__ == "__main__":
    main()
