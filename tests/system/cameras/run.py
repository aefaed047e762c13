"""Runs RTSP cameras on two schedulers and two workers, with no client attached, and kills everything in turn."""

import argparse
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path

import psutil
import redis
from tests.support.drawn_cameras import DETECTOR, LINE, RATE, RtspCamera, RtspServer
from tests.support.forked import PYTHON
from tests.support.ports import free_port
from tests.support.waiting import block_until
from tests.support.webhook_receiver import SECRET, Receiver
from tests.system.cameras.checks import check, seconds_of

from zoofleet import Client, Detect, StreamOutput, VideoTask, Webhook
from zoofleet._local.redis_server import RedisServer
from zoofleet.errors import FailedPreconditionError
from zoofleet.scheduler.store import keys
from zoofleet.v1.streams_pb2 import StreamStatus

FAULTS = ("camera", "worker", "scheduler", "Redis", "receiver", "RTSP server")
DOWN_SECONDS = 3
MIB = 2**20


class Server:
    """A scheduler or worker process. `lives` has the (time, resident bytes) samples of each of its starts."""

    def __init__(self, log, *arguments):
        self.log, self._arguments, self.lives = log, arguments, []
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            self._process = subprocess.Popen([PYTHON, "-m", "zoofleet", *self._arguments], stdout=log, stderr=log)
        self.lives.append([])

    def kill(self):
        self._process.kill()
        self._process.wait()

    def freeze(self):
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self._process.send_signal(signal.SIGCONT)

    def said(self, text):
        """Count a text in the log of the current process."""
        return self.log.read_bytes()[self._log_start :].count(text.encode())

    def sample(self):
        self.lives[-1].append((time.time(), psutil.Process(self._process.pid).memory_info().rss))


class Redis(RedisServer):
    def kill(self):
        os.kill(self.pid, signal.SIGKILL)
        block_until(lambda: not self.alive, "Redis survived")


class Soak:
    """The cluster and its cameras. It watches streams in Redis, so that no client is attached."""

    def __init__(self, stack, folder, cameras, retention):
        self.folder, self.kills, self.redis_bytes, self.hours = folder, [], [], {}
        self.rtsp, self.receiver, self.redis = RtspServer(folder), Receiver(), Redis(folder / "redis")
        stack.callback(self.rtsp.kill)
        stack.callback(self.receiver.kill)
        stack.enter_context(self.redis)
        self.store = stack.enter_context(redis.Redis.from_url(self.redis.url, protocol=2))
        self.cameras = {f"cam{number}": RtspCamera(self.rtsp.url(f"cam{number}")) for number in range(cameras)}
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        allowed = "--output-prefix", folder.as_uri(), "--webhook-prefix", self.receiver.prefix
        self.schedulers = [
            Server(
                folder / f"scheduler{number}.log",
                "scheduler",
                "--address",
                address,
                "--redis-url",
                self.redis.url,
                *allowed,
            )
            for number, address in enumerate(self.addresses)
        ]
        options = (
            "--scheduler",
            ",".join(self.addresses),
            "--uri-prefix",
            self.rtsp.url(""),
            "--device",
            "cpu",
            "--threads",
            "1",
        )
        self.workers = {
            name: Server(folder / f"{name}.log", "worker", "--name", name, *options) for name in ("w0", "w1")
        }
        for each in (*self.cameras.values(), *self.schedulers, *self.workers.values()):
            stack.callback(each.kill)
        self._wait_for_servers()
        with Client(self.addresses[0]) as client:
            for name, camera in self.cameras.items():
                client.add_stream(
                    name,
                    camera.url,
                    VideoTask(Detect(DETECTOR), lines=[LINE]),
                    max_delay=5,
                    retention=timedelta(seconds=retention),
                    output=StreamOutput((folder / "out").as_uri(), roll_interval=timedelta(seconds=10)),
                    webhook=Webhook(self.receiver.url, SECRET),
                )
        self.began = time.time()

    def _wait_for_servers(self):
        block_until(lambda: all(each.said(": ready") for each in self.schedulers), "a scheduler did not start")
        block_until(
            lambda: all(each.said("registered with") for each in self.workers.values()), "a worker did not start"
        )

    def statuses(self):
        found = (self.store.hget(keys.stream(f"default:{name}"), "status") for name in self.cameras)
        return [StreamStatus.FromString(status or b"") for status in found]

    def wait_for_frames(self):
        now = time.time()
        block_until(
            lambda: all(status.last_frame_time.ToMilliseconds() > 1000 * now for status in self.statuses()),
            f"a stream did not resume after {self.kills[-1:]}; see {self.folder}",
        )

    def kill(self, fault):
        """Kill the busiest of a kind, start it again, and wait until every stream has resumed."""
        running = Counter(status.worker.removeprefix("workers/") for status in self.statuses())
        victim = {
            "camera": list(self.cameras.values())[len(self.kills) // len(FAULTS) % len(self.cameras)],
            "worker": self.workers[max(self.workers, key=running.__getitem__)],
            "scheduler": max(self.schedulers, key=lambda scheduler: scheduler.said(" runs on ")),
            "Redis": self.redis,
            "receiver": self.receiver,
            "RTSP server": self.rtsp,
        }[fault]
        self.kills.append((fault, time.time()))
        victim.kill()
        if fault in ("worker", "scheduler"):
            self.wait_for_frames()  # on the survivor
        else:
            time.sleep(DOWN_SECONDS)
        victim.start()
        self.wait_for_frames()
        self._wait_for_servers()

    def idle(self, until):
        while True:
            for server in (*self.schedulers, *self.workers.values()):
                server.sample()
            self.redis_bytes.append((time.time(), self.store.info("memory")["used_memory"]))
            if time.time() >= until:
                return
            time.sleep(min(max(until - time.time(), 0), 2))

    def finish(self):
        """Remove the streams, which flushes their outputs and webhooks, and return them as they were last."""
        with Client(self.addresses[0]) as client:
            streams = [client.pause_stream(name) for name in self.cameras]
            since = min(stream.create_time for stream in streams)
            self.hours = {name: client.get_counts(name, since=since).periods for name in self.cameras}

            def removed(name):
                with suppress(FailedPreconditionError):
                    client.remove_stream(name)
                    return True
                return False

            for name in self.cameras:
                block_until(partial(removed, name), f"{name} was not flushed")
        return streams

    def rows(self, name):
        files = sorted((self.folder / "out" / name).glob("*/*.jsonl"))
        return [json.loads(line) for file in files for line in file.read_text().splitlines()]


def soak(folder, cameras, seconds=0, interval=0):
    """Run each fault at least once, and return the violations. Without `seconds`, shares and memory are not judged."""
    with ExitStack() as stack:
        run = Soak(stack, folder, cameras, retention=120 if seconds else 3600)
        block_until(lambda: len({event["stream"] for event in run.receiver.events}) == cameras, "nothing is counted")
        for number, fault in enumerate(itertools.cycle(FAULTS)):
            if number >= len(FAULTS) and time.time() + interval >= run.began + seconds:
                break
            run.idle(run.began + (number + 1) * interval)
            run.kill(fault)
        run.idle(run.began + seconds)
        duration = time.time() - run.began
        streams = run.finish()
        left = [key for key in run.store.keys("*stream*") if key != keys.STREAMS_MOVING.encode()]
    violations = [f"keys are left: {left}"] if left else []
    violations += [f"{log.name} has a traceback" for log in folder.glob("*.log") if "Traceback" in log.read_text()]
    print(f"{cameras} cameras for {duration:.0f} s; killed: {dict(Counter(fault for fault, _ in run.kills))}")
    recoveries = defaultdict(list)
    for stream in streams:
        rows = run.rows(stream.name)
        found = check(rows)
        share = found.frames / (duration * RATE)
        sent = [event for event in run.receiver.events if event["stream"] == stream.name]
        print(
            f"{stream.name}: {share:.0%} of frames analyzed, {stream.dropped_frame_count} dropped, "
            f"{len(found.outages)} outages; {len(found.events)} crossings counted, {found.missed} missed at gaps, "
            f"{len(sent)} delivered"
        )
        totals = sum(line.in_count + line.out_count for line in stream.counts[0].lines)
        if (stream.frame_count, totals) != (found.frames, len(found.events)):
            found.violations.append(f"its status has {stream.frame_count} frames and {totals} crossings")
        hourly = sum(line.in_count + line.out_count for hour in run.hours[stream.name] for line in hour.regions)
        if hourly != totals:
            found.violations.append(f"its hours have {hourly} crossings")
        distinct = {(event["id"], event["frame"], event["type"]) for event in sent}
        if sorted(event[1:] for event in distinct) != found.events or len({event[0] for event in distinct}) != len(
            distinct
        ):
            found.violations.append("the delivered events are not the committed ones, each with one id")
        if seconds and share < 0.5:
            found.violations.append("less than half of its frames were analyzed")
        violations += [f"{stream.name}: {violation}" for violation in found.violations]
        latencies = {seconds_of(row["time"]): row["latency"] for row in rows if "frame" in row}
        for (fault, killed), (cause, start, end) in itertools.product(run.kills, found.outages):
            if fault == cause and start <= killed < end:
                recoveries[fault].append(end + latencies[end] - killed)
    for fault, times in recoveries.items():
        print(f"first result after a {fault}'s death: median {statistics.median(times):.1f} s, max {max(times):.1f} s")
    return violations + (_memory_growth(run, duration) if seconds else [])


def _memory_growth(run, duration):
    """Compare the last third's peak with the earlier ones, and print how much each process grew once it was warm."""
    violations = []
    roles = {"scheduler": run.schedulers, "worker": run.workers.values()}
    lives = {role: [life for server in servers for life in server.lives if life] for role, servers in roles.items()}
    for role, samples in {**lives, "Redis": [run.redis_bytes]}.items():
        thirds = defaultdict(int)
        for at, size in itertools.chain(*samples):
            third = min(int(3 * (at - run.began) / duration), 2)
            thirds[third] = max(thirds[third], size)
        warm = [[size for at, size in life if at > life[0][0] + 120] for life in samples]
        growth = ", ".join(f"{(life[-1] - life[0]) / MIB:+.1f}" for life in warm if life)
        peaks = ", ".join(f"{thirds[third] / MIB:.1f}" for third in range(3))
        print(f"{role} memory: peaks of {peaks} MiB by thirds; growth of each life after 2 minutes: {growth} MiB")
        if thirds[2] > 1.1 * max(thirds[0], thirds[1]):
            violations.append(f"{role} memory grows")
    return violations


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cameras", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=900, help="duration; with 0, each fault runs once")
    parser.add_argument("--interval", type=float, default=30, help="seconds between faults")
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="zoofleet-cameras-"))
    print(f"logs and outputs: {folder}", flush=True)
    sys.exit("\n".join(soak(folder, arguments.cameras, arguments.seconds, arguments.interval)) or None)
