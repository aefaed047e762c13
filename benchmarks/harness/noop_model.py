"""A real worker whose model returns a constant without decoding its items, and functions to run it in a cluster."""

from __future__ import annotations

import argparse
import asyncio
import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

MODEL = "resnet18@random"
SCHEDULER = """
import asyncio, json, sys
from zoofleet.scheduler import SchedulerConfig, serve
asyncio.run(serve(SchedulerConfig(**json.loads(sys.argv[1]))))
"""


def worker(settings: dict[str, Any]) -> None:
    """Run a worker whose model costs nothing, in this process. Its threads have their names in /proc.

    Args:
        settings: the worker's, `seconds` that a model sleeps an item, and `seconds_by_model` for those that differ.
    """
    import torch

    from zoofleet.worker import WorkerConfig, serve
    from zoofleet.worker.runtime.cache import model_cache as residency
    from zoofleet.worker.runtime.runners import task_runners as runners
    from zoofleet.worker.runtime.runners.runner import Prepared

    seconds, seconds_by_model = settings.pop("seconds"), settings.pop("seconds_by_model", {})
    scores = torch.zeros(1000)
    scores[7] = 1.0

    answers: list[Any] = []

    class NullRunner(runners._ClassifyRunner):
        def prepare(self, images: Iterable[Any], options: Any) -> Any:
            return Prepared((scores,), (1, 1), (), 16)

        def forward(self, batch: Sequence[Any], plan: Any) -> list[Any]:
            time.sleep(seconds_by_model.get(str(self.name), seconds) * len(batch))
            return [{"scores": scores}] * len(batch)

        def finish(self, prepared: Any, raw: Any, options: Any) -> Any:
            if options.embed:
                return super().finish(prepared, {**raw, "embedding": torch.rand(2048)}, options)
            if not answers:  # what there is to be made of scores is the model's work, too
                answers.append(super().finish(prepared, raw, options))
            return answers[0]

    def make_null(name: Any, device: Any, config: Any) -> Any:
        return NullRunner(name, torch.nn.Identity(), torch.nn.Identity(), device, config)

    name_threads()
    vars(residency)["make_runner"] = make_null
    settings["schedulers"] = tuple(settings["schedulers"])
    asyncio.run(serve(WorkerConfig(device="cpu", threads=1, **settings)))


def name_threads() -> None:
    """Give the threads that start from now on their names in /proc."""
    run = threading.Thread.run

    def named(thread: threading.Thread) -> None:
        Path(f"/proc/self/task/{threading.get_native_id()}/comm").write_text(thread.name.rstrip("0123456789_-")[:15])
        run(thread)

    threading.Thread.run = named  # type: ignore[method-assign,assignment]


def process_seconds(process: psutil.Process) -> float:
    """CPU seconds of a process, those of threads that have ended as well."""
    times = process.cpu_times()
    return float(times.user + times.system)


def check(errors: Sequence[Exception | None], count: int) -> None:
    if len(errors) != count or any(errors):
        raise SystemExit(f"{len(errors)} results of {count}, errors: {next(filter(None, errors), None)}")


def start(stack: ExitStack, arguments: list[str], log: Path) -> psutil.Process:
    """Start a process that ends with the stack."""
    process = subprocess.Popen([sys.executable, *arguments], stdout=log.open("wb"), stderr=subprocess.STDOUT)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return psutil.Process(process.pid)


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--worker", required=True, type=json.loads, help="its settings, as JSON")
    worker(parser.parse_args().worker)


if __name__ == "__main__":
    main()
