"""Wrong requests, damaged files and odd connections for a real cluster.

Usage: `python -m tests.system.fuzz.run --requests 100000`.

Each request, file and connection counts as one. After each round of them the servers must be healthy and as small as
before, and their logs without a traceback. The exit code is 1 where anything was wrong.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio
import psutil
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2, health_pb2_grpc
from redis.asyncio import Redis
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.system.fuzz import media, messages, sockets

import zoofleet
from zoofleet import AsyncClient, Classify, Task
from zoofleet._local.redis_server import RedisServer
from zoofleet._wire.calls import Ending
from zoofleet._wire.status import DETAILS_KEY, from_rpc_error
from zoofleet.errors import InternalError, ZoofleetError

MODEL: Final = "mobilenet_v3_small@random"
CLIP_MODEL: Final = "r3d_18@random"

_ROUND: Final = 2_000
_PARALLEL: Final = 16
_FILES: Final = 64
"""Files in a stream or job."""
_PATIENCE: Final = 900.0
"""Seconds after which an answer counts as never to come, on a machine that is busy with other things."""
_GROWTH: Final = 1.10
_SLACK: Final = 16 << 20
"""Bytes by which a small process may grow all the same."""
_REST: Final = 65.0
"""Seconds after which servers have returned what they do not need: they do each minute."""
_SHOWN: Final = 40

_BAD_CODES: Final = {grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL, grpc.StatusCode.DATA_LOSS}
_TELLTALES: Final = ("Traceback", "never retrieved", "Segmentation", "core dumped", 'File "')
"""What neither a log nor an error's message may have."""


class Fuzzer:
    """What is sent, and what was wrong with the answers.

    Args:
        cluster: a cluster with one worker.
        worker: the worker's address.
        seed: chooses all that is sent.
    """

    def __init__(self, cluster: Cluster, worker: str, seed: int) -> None:
        self.violations: list[str] = []
        self.counts: Counter[str] = Counter()
        self._addresses = (cluster.address, worker)
        self._seed = seed
        self._methods = list(messages.methods())

    async def round(self, number: int, count: int) -> None:
        """Send about `count` things, the same ones for the same number."""
        rng = random.Random(f"{self._seed} {number}")
        kinds: list[tuple[Callable[..., Awaitable[None]], float, int]] = [
            (self._request, 0.40, 1),
            (self._tensors, 0.10, 1),
            (self._pictures, 0.38, _FILES),
            (self._job, 0.04, _FILES),
            (self._video, 0.03, 1),
            (self._socket, 0.05, 1),
        ]
        todo = [kind for kind, share, size in kinds for _ in range(round(share * count / size) or 1)]
        rng.shuffle(todo)
        left = iter([(kind, random.Random(rng.random())) for kind in todo])

        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(AsyncClient(address)) for address in self._addresses]
            channels = [
                await stack.enter_async_context(grpc.aio.insecure_channel(address)) for address in self._addresses
            ]

            async def work() -> None:
                for kind, own in left:
                    place = own.randrange(2)
                    try:
                        async with asyncio.timeout(_PATIENCE):
                            await kind(clients[place], channels[place], place, own)
                    except TimeoutError:
                        self.violations.append(f"HANG: {kind.__name__} at {self._addresses[place]}")
                    except ZoofleetError as error:
                        self.violations.append(f"REFUSED: {kind.__name__}: {type(error).__name__}: {error}")

            await asyncio.gather(*(work() for _ in range(_PARALLEL)))

    def _judge(self, what: str, error: ZoofleetError | None, data: bytes) -> None:
        self.counts[f"{what}: {type(error).__name__ if error else 'ok'}"] += 1
        if error is not None and (isinstance(error, InternalError) or any(word in str(error) for word in _TELLTALES)):
            self.violations.append(f"ANSWER: {what}: {type(error).__name__}: {error}; {data[:400].hex()}")

    async def _call(self, channel: grpc.aio.Channel, what: str, path: str, sent: Sequence[bytes], one: bool) -> None:
        """Make a call with these messages, and look at its status; `one` leaves after the first response."""
        method: Any = channel.stream_stream(path)
        began = time.monotonic()
        call = method(iter(sent), timeout=_PATIENCE / 2)
        ending = Ending(call)
        try:
            async for _ in call:
                if one:
                    call.cancel()
                    break
        except grpc.aio.AioRpcError as raised:
            error: Any = ending.restore(raised)
            code, said = error.code(), error.details() or ""
            self.counts[f"{what}: {code.name}"] += 1
            typed = any(key == DETAILS_KEY for key, _ in error.trailing_metadata() or ())
            is_truncated = code is grpc.StatusCode.DATA_LOSS and "of a checkpoint whose size_bytes" in said
            is_bad = code in _BAD_CODES and not is_truncated
            if is_bad or any(word in said for word in _TELLTALES) or (code.value[0] == 14 and not typed):
                shown = " ".join(data[:400].hex() for data in sent)
                self.violations.append(f"STATUS: {path}: {code.name}: {said}; {shown}")
            # A request may have a deadline of its own, of some microseconds.
            elif code is grpc.StatusCode.DEADLINE_EXCEEDED and time.monotonic() - began > _PATIENCE / 4:
                self.violations.append(f"HANG: {path}: {' '.join(data[:400].hex() for data in sent)}")
            else:
                from_rpc_error(error)
        else:
            self.counts[f"{what}: OK"] += 1

    async def _request(self, _: AsyncClient, channel: grpc.aio.Channel, __: int, rng: random.Random) -> None:
        method: MethodDescriptor = rng.choice(self._methods)
        sent = [messages.odd_bytes(GetMessageClass(method.input_type), rng)]
        if method.client_streaming and rng.random() < 0.7:
            sent.insert(0, messages.FIRST[method.name].SerializeToString())
        path = f"/{method.containing_service.full_name}/{method.name}"
        await self._call(channel, "request", path, sent, method.server_streaming and not method.client_streaming)

    async def _tensors(self, _: AsyncClient, channel: grpc.aio.Channel, __: int, rng: random.Random) -> None:
        request = messages.odd_tensors(MODEL, media.damaged(media.images(), rng), rng)
        await self._call(channel, "tensors", "/inference.GRPCInferenceService/ModelInfer", [request], one=False)

    def _files(self, rng: random.Random) -> list[bytes]:
        files = [media.damaged(media.images(), rng) for _ in range(_FILES - 1)]
        return [*files, rng.choice(media.bombs())]

    async def _pictures(self, client: AsyncClient, _: grpc.aio.Channel, __: int, rng: random.Random) -> None:
        files = self._files(rng)
        left = dict(enumerate(files))
        async for result in client.stream(Classify(MODEL), files):
            self._judge("picture", result.error, left.pop(int(result.item_id)))
        if left:
            self.violations.append(f"LOST: {len(left)} of {len(files)} pictures without a result")

    async def _job(self, client: AsyncClient, _: grpc.aio.Channel, place: int, rng: random.Random) -> None:
        if place:  # workers have no jobs
            await self._pictures(client, _, place, rng)
            return
        files = self._files(rng)
        job = await client.create_job(files, [Classify(MODEL)])
        results = [result async for result in client.read_results(job.name)]
        for result in results:
            self._judge("picture in a job", result.error, files[int(result.item_id)])
        if len(results) != len(files):
            self.violations.append(f"LOST: {len(results)} results of a job of {len(files)} pictures")

    async def _video(self, client: AsyncClient, _: grpc.aio.Channel, __: int, rng: random.Random) -> None:
        video = media.damaged(media.videos(), rng)
        error: ZoofleetError | None = None
        try:
            if rng.random() < 0.2:
                await client.classify_clip(video, model=CLIP_MODEL, num_frames=1)
            else:
                async with aclosing(client.analyze_video(video, [Task(MODEL)])) as frames:
                    async for _frame in frames:
                        pass
        except ZoofleetError as raised:
            error = raised
        self._judge("video", error, video)

    async def _socket(self, _: AsyncClient, __: grpc.aio.Channel, place: int, rng: random.Random) -> None:
        await sockets.connect(self._addresses[place], sockets.odd_bytes(rng), seconds=0.3)
        self.counts["connection"] += 1


class Watch:
    """Looks at the servers between rounds.

    Args:
        processes: the servers by name.
        cluster: where they are.
        worker: the worker's address.
        log: their log.
        redis_url: their Redis.
    """

    def __init__(
        self, processes: dict[str, subprocess.Popen[bytes]], cluster: Cluster, worker: str, log: Path, redis_url: str
    ) -> None:
        self._processes = processes
        self._addresses = (cluster.address, worker)
        self._log = log
        self._redis_url = redis_url
        self._read = 0

    async def findings(self) -> list[str]:
        """Return what is wrong with the servers now."""
        found = [
            f"CRASH: the {name} ended with {process.returncode}"
            for name, process in self._processes.items()
            if process.poll() is not None
        ]
        with self._log.open("rb") as log:
            log.seek(self._read)
            new = log.read()
        self._read += len(new)
        text = new.decode("utf-8", "replace")
        found += [f"LOG: {text[place : place + 3000]}" for word in _TELLTALES[:4] if (place := text.find(word)) >= 0]
        if found:
            return found
        for address in self._addresses:
            async with grpc.aio.insecure_channel(address) as channel, AsyncClient(address) as client:
                check: Any = health_pb2_grpc.HealthStub(channel).Check
                status = (await check(health_pb2.HealthCheckRequest(), timeout=_PATIENCE)).status
                if status != health_pb2.HealthCheckResponse.SERVING:
                    found.append(f"HEALTH: {address} says {status}")
                async with asyncio.timeout(_PATIENCE):
                    await client.classify(media.images()[0], model=MODEL)
        return found

    async def sizes(self) -> dict[str, int]:
        """Return the bytes of memory that each server has, and Redis, once all jobs are deleted."""
        async with AsyncClient(self._addresses[0]) as client:
            for job in [job async for job in client.list_jobs()]:
                await client.delete_job(job.name)
            for name in [letter.name async for letter in client.list_dead_letters()]:
                await client.delete_dead_letters([name])
        async with Redis.from_url(self._redis_url) as redis:
            held = int((await redis.info("memory"))["used_memory"])
        resident = {name: psutil.Process(each.pid).memory_info().rss for name, each in self._processes.items()}
        return {**resident, "redis": held}


async def run(requests: int, seed: int, directory: Path) -> list[str]:
    """Send so many requests, files and connections to a cluster of their own, and return what was wrong."""
    log = directory / "cluster.log"
    with RedisServer(directory / "redis") as redis:
        cluster = Cluster(redis.url, log)
        try:
            worker = f"127.0.0.1:{free_port()}"
            processes = {
                "scheduler": await asyncio.to_thread(cluster.start_scheduler, "--blob-uri", str(directory / "blobs")),
                "worker": cluster.start_worker("--address", worker, "--max-pixels", "1000000"),
            }
            async with AsyncClient(worker) as client:
                await client.wait_ready(300)
            fuzzer, watch = Fuzzer(cluster, worker, seed), Watch(processes, cluster, worker, log, redis.url)
            before: dict[str, int] = {}
            began, done, shown = time.monotonic(), 0, 0
            for number in range(-(-requests // _ROUND)):
                size = min(_ROUND, requests - done)
                await fuzzer.round(number, size)
                done += size
                fuzzer.violations += await watch.findings()
                for violation in fuzzer.violations[shown:_SHOWN]:
                    print(f"  {violation}", flush=True)
                shown = len(fuzzer.violations)
                if any(text.startswith("CRASH") for text in fuzzer.violations):
                    break
                if done == requests > _ROUND:
                    await asyncio.sleep(_REST)
                after = await watch.sizes()
                before = before or after  # the first round has loaded the models, and whatever else is loaded once
                megabytes = ", ".join(f"{name} {size >> 20}" for name, size in after.items())
                print(
                    f"{done} after {time.monotonic() - began:.0f} s; {len(fuzzer.violations)} wrong; MiB: {megabytes}",
                    flush=True,
                )
            else:
                for name, size in after.items():
                    if size > max(_GROWTH * before[name], before[name] + _SLACK):
                        fuzzer.violations.append(f"MEMORY: the {name} has grown from {before[name]} to {size} bytes")
                        print(f"  {fuzzer.violations[-1]}")
        finally:
            cluster.close()
    for what, count in sorted(fuzzer.counts.items()):
        print(f"{count:8} {what}")
    return fuzzer.violations


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--requests", type=int, default=100_000, help="how many (default: 100000)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="chooses them; the time by default")
    arguments = parser.parse_args()
    print(f"zoofleet {zoofleet.__version__}, --requests {arguments.requests} --seed {arguments.seed}", flush=True)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # what a shell runs in the background ignores it
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # so that the servers end, too
    directory = Path(tempfile.mkdtemp(prefix="zoofleet-fuzz-"))
    violations = asyncio.run(run(arguments.requests, arguments.seed, directory))
    print(f"violations: {len(violations)}")
    if violations:
        print(f"the log is in {directory}")
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
