"""Measures Zoofleet's queue beside task queues on the same redis-server, around work that costs nothing.

Each item is 64 bytes, and its result goes back to the client. Contestants take turns, each alone on the machine, with
the same number of worker processes and an empty Redis. The CPU time an item of all processes says more than the wall
clock where the machine does other things as well. Run it with `scripts/bench queue`.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
from benchmarks.harness.machine import Machine
from benchmarks.harness.noop_model import SCHEDULER, free_port, process_seconds, start
from redis import Redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from zoofleet._local.redis_server import find_redis_server

_HERE = "benchmarks.queue.baselines"
OURS = "zoofleet"


@dataclass(frozen=True, slots=True)
class Rival:
    """A task queue.

    Attributes:
        name: the name of its distribution.
        worker: the command that runs its workers, in the environment's `bin`; {n} is the number of processes.
        starts_all: whether one command makes all {n} processes; else it is run {n} times.
    """

    name: str
    worker: str
    starts_all: bool = True


RIVALS = (
    Rival(
        "celery",
        f"celery -A {_HERE}.celery_queue worker --concurrency {{n}} --without-gossip --without-mingle "
        "--without-heartbeat --loglevel WARNING",
    ),
    Rival(
        "rq", "rq worker-pool --num-workers {n} --worker-class rq.worker.SimpleWorker --logging-level WARNING -u {url}"
    ),
    Rival("dramatiq", f"dramatiq {_HERE}.dramatiq_queue --processes {{n}}"),
    Rival("arq", f"arq {_HERE}.arq_queue.WorkerSettings", starts_all=False),
    Rival("taskiq", f"taskiq worker {_HERE}.taskiq_queue:broker --workers {{n}} --log-level WARNING"),
)


class Client:
    """The process that sends items and collects results."""

    def __init__(self, stack: ExitStack, python: Path, name: str, url: str) -> None:
        self._process = subprocess.Popen(
            [str(python), "-m", f"{_HERE}.client", f"{_HERE}.{name}_queue"],
            env={**os.environ, "QUEUE_URL": url},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        stack.callback(self._process.wait)
        stack.callback(self._process.kill)
        self.process = psutil.Process(self._process.pid)
        self._answer()

    def run(self, way: str, count: int) -> list[float]:
        """Have items sent, and return the seconds that they took."""
        assert self._process.stdin
        self._process.stdin.write(f"{way} {count}\n")
        self._process.stdin.flush()
        return list(self._answer())

    def _answer(self) -> Any:
        assert self._process.stdout
        line = self._process.stdout.readline()
        if not line:
            raise SystemExit("a client has ended; its error stands above")
        return json.loads(line)


def start_redis(stack: ExitStack, folder: Path, fsync: str) -> tuple[str, psutil.Process]:
    """Start a redis-server on TCP, since some rivals take no socket, and return its URL and its process."""
    port = free_port()
    options = f"--port {port} --bind 127.0.0.1 --dir {folder} --appendonly yes --appendfsync {fsync} --save"
    log = folder / "redis.log"
    process = subprocess.Popen([str(find_redis_server()), *options.split(), ""], stdout=log.open("wb"))
    stack.callback(process.wait)
    stack.callback(process.kill)
    url = f"redis://127.0.0.1:{port}/0"
    with Redis.from_url(url, retry=Retry(ConstantBackoff(0.05), 100)) as store:
        store.ping()
    return url, psutil.Process(process.pid)


def start_rival(
    stack: ExitStack, rival: Rival, python: Path, url: str, workers: int, log: Path
) -> list[psutil.Process]:
    command = rival.worker.format(n=workers, url=url).split()
    processes = []
    for _ in range(1 if rival.starts_all else workers):
        process = subprocess.Popen(
            [str(python.parent / command[0]), *command[1:]],
            env={**os.environ, "QUEUE_URL": url},
            stdout=log.open("ab"),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        stack.callback(_end, process)
        processes.append(psutil.Process(process.pid))
    return processes


def _end(process: subprocess.Popen[bytes]) -> None:
    """End a process and all that it has started."""
    family = [psutil.Process(process.pid), *psutil.Process(process.pid).children(recursive=True)]
    for member in reversed(family):
        if member.is_running():
            member.kill()
    process.wait()


def start_zoofleet(
    stack: ExitStack, url: str, workers: int, folder: Path
) -> tuple[str, dict[str, list[psutil.Process]]]:
    address = f"127.0.0.1:{free_port()}"
    settings = json.dumps({"address": address, "redis_url": url})
    scheduler = start(stack, ["-c", SCHEDULER, settings], folder / "scheduler.log")
    nulls = []
    for number in range(workers):
        at = f"127.0.0.1:{free_port()}"
        settings = json.dumps({"schedulers": [address], "address": at, "seconds": 0})
        nulls.append(
            start(stack, ["-m", "benchmarks.harness.noop_model", "--worker", settings], folder / f"worker-{number}.log")
        )
    return address, {"scheduler": [scheduler], "workers": nulls}


def cpu_seconds(processes: list[psutil.Process]) -> float:
    """CPU seconds of processes and of those that they have started and that still run."""
    family = {member for process in processes for member in (process, *process.children(recursive=True))}
    return sum(process_seconds(member) for member in family)


def measure(name: str, url: str, redis: psutil.Process, arguments: argparse.Namespace, folder: Path) -> dict[str, Any]:
    """Start a contestant, and return what one turn of it has measured."""
    with ExitStack() as stack:
        if name == OURS:
            address, roles = start_zoofleet(stack, url, arguments.workers, folder)
            client = Client(stack, Path(sys.executable), name, address)
        else:
            rival = next(rival for rival in RIVALS if rival.name == name)
            workers = start_rival(stack, rival, arguments.rivals, url, arguments.workers, folder / f"{name}.log")
            roles = {"workers": workers}
            client = Client(stack, arguments.rivals, name, url)
        client.run("single", 1)
        client.run("bulk", max(arguments.items // 4, 100))
        time.sleep(0.5)
        roles = {"client": [client.process], **roles, "redis": [redis]}
        before = {role: cpu_seconds(processes) for role, processes in roles.items()}
        (seconds,) = client.run("bulk", arguments.items)
        after = {role: cpu_seconds(processes) for role, processes in roles.items()}
        singles = client.run("single", arguments.singles)
    return {
        "queue": name,
        "items_per_second": arguments.items / seconds,
        "cpu_us": {role: (after[role] - before[role]) / arguments.items * 1e6 for role in roles},
        "single_ms": statistics.median(singles) * 1000,
        "single_p95_ms": sorted(singles)[int(0.95 * len(singles))] * 1000,
    }


def summary(name: str, turns: list[dict[str, Any]]) -> dict[str, Any]:
    """The median of a contestant's turns, figure by figure."""

    def median(key: str) -> float:
        return float(statistics.median(turn[key] for turn in turns))

    roles = turns[0]["cpu_us"]
    return {
        "queue": name,
        **{key: median(key) for key in ("items_per_second", "single_ms", "single_p95_ms")},
        "cpu_us": {role: statistics.median(turn["cpu_us"][role] for turn in turns) for role in roles},
    }


def table(figures: list[dict[str, Any]]) -> str:
    roles = ("client", "scheduler", "workers", "redis")
    head = ("queue", "items/s", "single p50, ms", "p95, ms", "CPU µs an item", *roles)
    rows = [head, ("---",) * len(head)]
    for row in figures:
        cpu = row["cpu_us"]
        numbers = f"{row['items_per_second']:.0f}", f"{row['single_ms']:.1f}", f"{row['single_p95_ms']:.1f}"
        cells = (f"{cpu[role]:.0f}" if role in cpu else "" for role in roles)
        rows.append((row["queue"], *numbers, f"{total_cpu(row):.0f}", *cells))
    return "\n".join(f"| {' | '.join(row)} |" for row in rows) + comparison(figures)


def total_cpu(row: dict[str, Any]) -> float:
    return float(sum(row["cpu_us"].values()))


def comparison(figures: list[dict[str, Any]]) -> str:
    """Say how Zoofleet stands to the fastest and the cheapest of the others."""
    ours = next((row for row in figures if row["queue"] == OURS), None)
    others = [row for row in figures if row is not ours]
    if not ours or not others:
        return ""
    fastest = max(others, key=lambda row: float(row["items_per_second"]))
    cheapest = min(others, key=total_cpu)
    speed = ours["items_per_second"] / fastest["items_per_second"]
    return (
        f"\n\nZoofleet has {speed:.1f} times the items a second of {fastest['queue']}, the fastest of the others, and "
        f"{total_cpu(ours) / total_cpu(cheapest):.2f} times the CPU time an item of {cheapest['queue']}, the cheapest."
    )


def versions(python: Path) -> str:
    """The rivals' versions, as their environment has them."""
    names = [*(rival.name for rival in RIVALS), "taskiq-redis", "redis"]
    code = f"from importlib.metadata import version as v; print(', '.join(n + ' ' + v(n) for n in {names}))"
    return subprocess.run([str(python), "-c", code], check=True, capture_output=True, text=True).stdout.strip()


def main() -> None:
    names = [OURS, *(rival.name for rival in RIVALS)]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=int, default=5000, help="items of a bulk turn")
    parser.add_argument("--singles", type=int, default=100, help="items sent one after the other")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each contestant; the median counts")
    parser.add_argument("--workers", type=int, default=1, help="worker processes of each contestant")
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    parser.add_argument("--fsync", choices=("always", "everysec"), default="everysec", help="Redis's appendfsync")
    parser.add_argument("--rivals", type=Path, required=True, help="Python of the environment that has the rivals")
    parser.add_argument("--json", type=Path, help="also write the figures here")
    arguments = parser.parse_args()
    print(f"On: {Machine.here()}\nRivals: {versions(arguments.rivals)}; appendfsync {arguments.fsync}\n", flush=True)
    turns: dict[str, list[dict[str, Any]]] = {name: [] for name in arguments.only}
    with tempfile.TemporaryDirectory(prefix="zf-queue-") as name, ExitStack() as stack:
        url, redis = start_redis(stack, Path(name), arguments.fsync)
        store = stack.enter_context(Redis.from_url(url))
        for _ in range(arguments.rounds):
            for contestant in arguments.only:
                store.flushall()
                turns[contestant].append(measure(contestant, url, redis, arguments, Path(name)))
                print(json.dumps(turns[contestant][-1]), file=sys.stderr, flush=True)
    figures = [summary(contestant, rounds) for contestant, rounds in turns.items()]
    print(table(figures))
    if arguments.json:
        arguments.json.write_text(json.dumps(figures, indent=1))


if __name__ == "__main__":
    main()
