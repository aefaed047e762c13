"""Runs a submission: queues its jobs, follows them and writes their results."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import typer

from zoofleet import Client
from zoofleet._cli.console import stderr, stdout
from zoofleet._cli.delta_output import in_turn
from zoofleet._cli.queueing import Run, queue_jobs
from zoofleet._cli.reports import WaitNotices, cancelled_on_interrupt, interruptible, print_failures
from zoofleet._cli.results.collect import await_output, collect
from zoofleet._cli.results.output import ResultWriter, closed_on_sigterm
from zoofleet._cli.submission import Submission


def run_submission(client: Client, submission: Submission, *, is_temporary: bool) -> bool:
    """Run a submission, and return whether everything succeeded. On a temporary cluster, Ctrl-C cancels its jobs."""
    destination = submission.destination
    with ExitStack() as stack:
        writer = None
        if destination.is_written_here:  # locked first, so that a second run queues nothing
            writer = _open_writer(submission)
            stack.enter_context(closed_on_sigterm(writer))
        runs = _queue(client, submission)
        jobs = [run.job for run in runs]
        names = (job.name for job in jobs)
        with cancelled_on_interrupt(client, jobs) if is_temporary else interruptible(*names):
            succeeded = [
                _detach(run) if submission.detach else _follow(client, run, writer, submission) for run in runs
            ]
    if not submission.detach and (all(succeeded) or destination.is_written_here):
        destination.finish(client, submission.tasks, submission.options["tenant"])
    return all(succeeded)


def _open_writer(submission: Submission) -> ResultWriter:
    items = submission.files.items

    def image_of(item_id: str) -> Path | None:
        return Path(items[item_id][0]) if item_id in items else None

    return ResultWriter(
        submission.destination.folder,
        image_of if submission.annotates_images else None,
        items,
        merges=submission.merges,
        picture_limit=submission.annotate_limit,
    )


def _queue(client: Client, submission: Submission) -> list[Run]:
    try:
        if submission.destination.is_table and not submission.detach:
            return in_turn(client, lambda: queue_jobs(client, submission))
        return queue_jobs(client, submission)
    except KeyboardInterrupt:
        stderr().print("\n[yellow]Upload interrupted.[/] A job that was not uploaded completely does not run.")
        raise typer.Exit(130) from None


def _detach(run: Run) -> bool:
    """Print a job's name, and return whether all of its items were queued."""
    stdout().print(run.job.name)
    stderr().print(f"Queued. Collect it with [bold]zoofleet jobs results {run.job.name} --follow --out DIR[/].")
    WaitNotices().show(run.job)
    print_failures(run.unsent)
    return not run.unsent


def _follow(client: Client, run: Run, writer: ResultWriter | None, submission: Submission) -> bool:
    """Follow a job to its end, and return whether everything succeeded. Without a writer, the job has an output."""
    if writer is None:
        seconds = sum(run.videos.seconds.values()) * len(run.job.tasks) if run.videos else 0.0
        is_whole = await_output(client, run.job, run.unsent, seconds)
    else:
        is_whole = collect(
            client,
            run.job,
            writer,
            run.unsent,
            videos=run.videos,
            video_tasks=submission.video_tasks,
            annotates_videos=submission.annotates_videos,
        )
    if run.manifest is not None:
        run.manifest.unlink(missing_ok=True)
    return is_whole
