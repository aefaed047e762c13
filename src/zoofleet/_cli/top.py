"""`zoofleet top`: the cluster live in a terminal."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Final

import typer

from zoofleet._cli.connection import connect
from zoofleet._cli.console import counted, escape, gib, job_state, printable, state, stderr, stdout, table
from zoofleet._cli.options import Address
from zoofleet._wire.address import DEFAULT_ADDRESS
from zoofleet.errors import UnavailableError

if TYPE_CHECKING:
    from rich.console import Group, RenderableType
    from rich.table import Table

    from zoofleet import Client, Job
    from zoofleet._values.resources import Worker

_JOBS: Final = 500
"""Jobs, the newest ones, among which the unfinished ones are looked for."""

_BAR: Final = 20
"""Characters of a progress bar."""


class _Rates:
    """How fast counts grow, from one look at them to the next."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[float, int]] = {}

    def of(self, name: str, count: int) -> float | None:
        """Return by how much a count grew a second, None at the first look."""
        now = time.monotonic()
        before, self._last[name] = self._last.get(name), (now, count)
        if before is None or now == before[0]:
            return None
        return max(count - before[1], 0) / (now - before[0])


def top(
    interval: Annotated[float, typer.Option(min=0.2, help="Seconds between two looks at the cluster.")] = 2.0,
    address: Address = DEFAULT_ADDRESS,
) -> None:
    """Watch workers, queues and jobs, live. Ctrl-C ends it.

    Where the output is no terminal, it is written once.
    """
    rates = _Rates()
    with connect(address) as client:
        if not stdout().is_terminal:
            stdout().print(_look(client, address, rates))
            return
        from rich.live import Live
        from rich.text import Text

        try:
            with Live(_look(client, address, rates), console=stdout(), screen=True, auto_refresh=False) as live:
                while True:
                    time.sleep(interval)
                    try:
                        view: RenderableType = _look(client, address, rates)
                    except UnavailableError as error:
                        view = Text(printable(f"{address} does not answer; trying again: {error}"), "yellow")
                    live.update(view, refresh=True)
        except KeyboardInterrupt:
            stderr().print("Stopped watching; the cluster goes on.")


def _look(client: Client, address: str, rates: _Rates) -> Group:
    """Ask for everything, and return it as a screen."""
    from rich.console import Group

    workers = sorted(client.list_workers(), key=lambda worker: worker.name)
    jobs = [job for job in islice(client.list_jobs(), _JOBS) if not job.finished]
    ready = sum(worker.state.name == "READY" for worker in workers)
    left = sum(job.result_count - job.committed_count for job in jobs)
    head = (
        f"[bold]{escape(address)}[/]  {ready} of {counted(len(workers), 'worker')} ready, "
        f"{counted(len(jobs), 'unfinished job')}, {counted(left, 'result')} to come"
    )
    views: list[RenderableType] = [head, _workers(workers, rates)]
    if jobs:
        views += [_queues(jobs), _jobs(jobs, rates)]
    return Group(*views)


def _workers(workers: Iterable[Worker], rates: _Rates) -> Table:
    view = table("worker", "state", "device", ">active", ">items/s", ">errors", ">device memory", "models")
    for worker in workers:
        memory = ""
        if worker.device_bytes_total:
            memory = f"{gib(worker.device_bytes_used)} of {gib(worker.device_bytes_total)}"
        view.add_row(
            escape(worker.name.removeprefix("workers/")),
            state(worker.state.name),
            escape(worker.device),
            f"{worker.inflight_items}/{worker.max_inflight_items}",
            _rate(rates.of(worker.name, worker.item_count)),
            f"[red]{worker.error_count}[/]" if worker.error_count else "0",
            memory,
            escape(", ".join(loaded.model for loaded in worker.loaded_models)),
        )
    return view


def _queues(jobs: Sequence[Job]) -> Table:
    """Return what each tenant has in the queue, those with most first."""
    by_tenant: dict[str, list[Job]] = defaultdict(list)
    for job in jobs:
        by_tenant[job.tenant].append(job)
    view = table("tenant", ">jobs", ">running", ">results to come")
    rows = [
        (sum(job.result_count - job.committed_count for job in own), tenant, own) for tenant, own in by_tenant.items()
    ]
    for left, tenant, own in sorted(rows, key=lambda row: (-row[0], row[1])):
        running = sum(job.state.name == "RUNNING" for job in own)
        view.add_row(escape(tenant), str(len(own)), str(running), str(left))
    return view


def _jobs(jobs: Iterable[Job], rates: _Rates) -> Table:
    view = table("job", "state", "progress", ">results", ">a second", ">errors", "models")
    view.columns[0].no_wrap = True  # names are there to be copied
    for job in jobs:
        share = job.committed_count / job.result_count if job.result_count else 0.0
        full = round(share * _BAR)
        models = ", ".join(task.model for task in job.tasks)
        view.add_row(
            escape(job.name),
            job_state(job),
            f"[cyan]{'━' * full}[/][dim]{'─' * (_BAR - full)}[/]",
            f"{job.committed_count}/{job.result_count}{'+' if job.expanding else ''}",
            _rate(rates.of(job.name, job.committed_count)),
            f"[red]{job.error_count}[/]" if job.error_count else "0",
            escape(f"{models}; waits: {job.wait_reason}" if job.wait_reason else models),
        )
    return view


def _rate(rate: float | None) -> str:
    return "–" if rate is None else f"{rate:.1f}"
