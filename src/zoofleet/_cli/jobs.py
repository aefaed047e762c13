"""`zoofleet jobs`: list jobs, watch them, collect their results, end them."""

from __future__ import annotations

import re
import sys
import warnings
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Annotated, Literal

import typer

from zoofleet._cli.connection import connect
from zoofleet._cli.durations import duration_option
from zoofleet._cli.listing import AsJson, print_json, print_list
from zoofleet._cli.options import Address, JobName, deadline_at, local_path, resolve_job
from zoofleet._cli.reports import WaitNotices, interruptible, print_details, print_output, wait_notice
from zoofleet._cli.signals import interrupted_by_signals
from zoofleet._terminal.console import (
    Bar,
    counted,
    escape,
    expected_results,
    job_state,
    job_table,
    progress,
    stdout,
    warn,
)
from zoofleet._wire.address import DEFAULT_ADDRESS

app = typer.Typer(no_args_is_help=True, help="List, watch, collect, pause, change, cancel and delete jobs.")


@app.command("list")
def list_(
    tenant: Annotated[str, typer.Option(help="List the jobs of this tenant only.")] = "",
    limit: Annotated[int, typer.Option(min=1, help="Maximum number of jobs to list.")] = 50,
    as_json: AsJson = False,
    address: Address = DEFAULT_ADDRESS,
) -> None:
    """List jobs, newest first."""
    with connect(address) as client:
        print_list(client.list_jobs(tenant=tenant), "jobs", job_table, as_json, limit)


@app.command()
def show(name: JobName, as_json: AsJson = False, address: Address = DEFAULT_ADDRESS) -> None:
    """Show a job."""
    with connect(address) as client:
        job = client.get_job(name)
    if as_json:
        print_json(job)
        return
    stdout().print(job_table([job], every_column=True))
    if job.mode is not None:
        stdout().print(escape(f"runs as {job.mode.name.lower()}: {job.mode_reason}"), soft_wrap=True)
    print_details(job)
    if notice := wait_notice(job):
        stdout().print(notice, soft_wrap=True)
    print_output(job)


@app.command()
def watch(name: JobName, address: Address = DEFAULT_ADDRESS) -> None:
    """Follow a job until it has finished, including its output.

    The exit code is 1 if the job failed, was cancelled, or has failed items.
    """
    notices = WaitNotices()
    with connect(address) as client:
        job = client.get_job(name)
        with interruptible(name), progress() as bars:
            bar = Bar(bars, "Results", None, "results", start=job.committed_count)
            for job in client.watch_job(name):
                bar.show(job.committed_count, total=expected_results(job), errors=job.error_count)
                notices.show(job)
    done, errors = counted(job.committed_count, "result"), counted(job.error_count, "error")
    stdout().print(f"{job.name} {job_state(job)}: {done}, {errors}")
    print_details(job)
    print_output(job)
    raise typer.Exit(1 if job.error_count or job.state.name != "SUCCEEDED" else 0)


@app.command()
def results(
    name: JobName,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            "-o",
            callback=local_path,
            help="Write results.jsonl and other files to this folder. By default, print the results, "
            "with label maps and flows summarized.",
        ),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Wait for further results until the job has finished.")
    ] = False,
    annotate: Annotated[
        bool,
        typer.Option(help="With --out: draw the results on the images, if they are on this machine."),
    ] = False,
    annotate_limit: Annotated[
        int | None, typer.Option(min=0, help="With --out: annotate at most this many images. Implies --annotate.")
    ] = None,
    address: Address = DEFAULT_ADDRESS,
) -> None:
    """Print a job's results as JSON Lines, or write them to a folder.

    The results of a job with --skip-done are merged into those in --out. Those
    of any other job replace them.

    With --out, the exit code is 1 if any item failed.
    """
    from zoofleet._cli.results.collect import collect
    from zoofleet._cli.results.output import ResultWriter
    from zoofleet._outputs.json_lines import json_line
    from zoofleet._outputs.records import frame_record, record_of

    with connect(address) as client:
        job = client.get_job(name)
        if out is None:
            if job.of_videos:
                records = (frame_record(each, named=True) for each in client.read_video_results(name, follow=follow))
            else:
                records = (record_of(each) for each in client.read_results(name, follow=follow))
            sys.stdout.writelines(map(json_line, records))
            return
        pictures = _local_picture if annotate or annotate_limit is not None else None
        writer = ResultWriter(out, pictures, merges=job.is_second_run, picture_limit=annotate_limit)
        with interrupted_by_signals(), interruptible(name), closing(writer):
            is_whole = collect(client, job, writer, follow=follow)
    raise typer.Exit(0 if is_whole else 1)


def _local_picture(item_id: str) -> Path | None:
    path = Path(item_id)
    return path if path.is_file() else None


@app.command()
def cancel(name: JobName, address: Address = DEFAULT_ADDRESS) -> None:
    """Cancel a job. Items that have not started are not run."""
    with connect(address) as client:
        job = client.cancel_job(name)
    stdout().print(f"{job.name} {job_state(job)}")


@app.command()
def pause(name: JobName, address: Address = DEFAULT_ADDRESS) -> None:
    """Pause a job. Running items finish; no new ones start until it is resumed."""
    with connect(address) as client:
        job = client.pause_job(name)
    stdout().print(f"{job.name} {job_state(job)}")


@app.command()
def resume(name: JobName, address: Address = DEFAULT_ADDRESS) -> None:
    """Resume a paused job."""
    with connect(address) as client:
        job = client.resume_job(name)
    stdout().print(f"{job.name} {job_state(job)}")


@app.command()
def update(
    name: JobName,
    priority: Annotated[
        int | None, typer.Option(min=-100, max=100, help="Jobs with a higher priority run first within a tenant.")
    ] = None,
    ttl: Annotated[float | None, duration_option(help="How long the job is kept after it has finished.")] = None,
    deadline: Annotated[
        str | None,
        typer.Option(
            metavar="TIME", help="Fail the job if it has not finished by then: 2h, 2027-01-31T18:00, or never."
        ),
    ] = None,
    address: Address = DEFAULT_ADDRESS,
) -> None:
    """Change a job that has not finished."""
    if priority is None and ttl is None and deadline is None:
        raise typer.BadParameter("nothing to change; pass --priority, --ttl or --deadline")
    until: datetime | Literal["never"] | None = None
    if deadline is not None:
        until = "never" if deadline == "never" else deadline_at(deadline)
    with connect(address) as client:
        job = client.update_job(name, priority=priority, ttl=ttl, deadline=until)
    stdout().print(job_table([job]))


@app.command()
def delete(name: JobName, address: Address = DEFAULT_ADDRESS) -> None:
    """Delete a finished job with its items and results."""
    with connect(address) as client:
        client.delete_job(name)
    stdout().print(f"{name} deleted")


@app.command()
def counts(
    context: typer.Context,
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="The path or URI of an output, or a job: [bold]jobs/ID[/], the ID alone, or its first 4 characters.",
        ),
    ],
    per: Annotated[Literal["minute", "hour", "day"], typer.Option(help="The length of periods.")] = "hour",
    time_zone: Annotated[
        str, typer.Option(metavar="ZONE", help="An IANA name such as Europe/Berlin. This machine's by default.")
    ] = "",
    by_category: Annotated[bool, typer.Option("--by-category", help="Print a row for each category.")] = False,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV.")] = False,
    as_json: AsJson = False,
    address: Address = DEFAULT_ADDRESS,
) -> None:
    """Show the counts of a video job or an output per minute, hour or day.

    An output needs no cluster. A job is awaited, and the exit code is 1 if a part of it failed.
    """
    from zoofleet import read_counts
    from zoofleet._cli.count_history import print_rows
    from zoofleet._wire.time_zones import local_time_zone

    if as_csv and as_json:
        raise typer.BadParameter("use only one of --csv and --json")
    zone = time_zone or local_time_zone()
    # A folder may be named after its job, which then is meant, or after a date.
    is_job = re.fullmatch(r"(jobs/)?[0-9a-f]{4,32}", name) and not (name.isdecimal() and Path(name).is_dir())
    job = None
    with warnings.catch_warnings(record=True, action="always", category=UserWarning) as notes:
        if is_job:
            name = resolve_job(context, name)
            with connect(address) as client:
                history, job = client.get_job_counts(name, per=per, time_zone=zone), client.get_job(name)
        else:
            history = read_counts(name, per=per, time_zone=zone)
    if is_job or as_csv or as_json or history.periods[0].regions:
        print_rows(history, zone, by_category=by_category, as_csv=as_csv, as_json=as_json)
    else:
        stdout().print("No object crossed a line or entered a zone.")
    for note in dict.fromkeys(str(each.message) for each in notes):
        warn(note)
    if job and (job.error_count or job.state.name != "SUCCEEDED"):
        warn(f"the counts are incomplete; see 'zoofleet jobs show {job.name}'")
        raise typer.Exit(1)
