"""Runs a submission: queues its jobs, follows them and writes their results."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

import typer

from zoofleet import Client
from zoofleet._cli import resuming
from zoofleet._cli.console import notice, stderr, stdout
from zoofleet._cli.delta_output import in_turn
from zoofleet._cli.queueing import Run, queue_jobs
from zoofleet._cli.reports import WaitNotices, cancelled_on_interrupt, interruptible, print_failures
from zoofleet._cli.results.answers import print_folder_answers, print_job_answers
from zoofleet._cli.results.collect import await_output, collect
from zoofleet._cli.results.output import ResultWriter
from zoofleet._cli.submission import Submission
from zoofleet._outputs.updates.unfinished import Unfinished


def run_submission(client: Client, submission: Submission, *, is_temporary: bool) -> bool:
    """Run a submission, and return whether everything succeeded. On a temporary cluster, Ctrl-C cancels its jobs."""
    if submission.detach:
        queued = [_detach(run) for run in _queue(client, submission)]
        return all(queued)
    if submission.destination.is_written_here:
        return _run_into_folder(client, submission, is_temporary=is_temporary)
    return _run_with_output(client, submission, is_temporary=is_temporary)


def _run_into_folder(client: Client, submission: Submission, *, is_temporary: bool) -> bool:
    folder, marker = submission.destination.folder, resuming.describe(client, submission)
    resumed = resuming.resume(client, submission, marker)
    # Locked first, so that a second run queues nothing.
    with closing(submission.open_writer(resumes=bool(resumed.count))) as writer:
        writer.count_drawn(resumed.picture_count)
        runs = _queue(client, resumed.skipping(submission), resumed.video_run)
        writer.file.unfinished = resuming.with_jobs(marker, runs)
        with _following(client, runs, is_temporary=is_temporary):
            if resumed.count:
                writer.file.begin()
            succeeded = [_collect(client, run, writer, submission) for run in runs]
        has_written = not writer.file.has_earlier
    if not resumed.is_exact(submission, [client.get_job(run.job.name) for run in runs], writer.file.replaced_count):
        notice("The input no longer has some items of the interrupted run. Starting again.")
        Unfinished.remove(folder)
        return _run_into_folder(client, submission, is_temporary=is_temporary)
    submission.destination.finish(client, submission.tasks, submission.options["tenant"])
    if has_written:
        Unfinished.remove(folder)
        print_folder_answers(folder, submission.files.items if submission.merges else ())
    return all(succeeded)


def _run_with_output(client: Client, submission: Submission, *, is_temporary: bool) -> bool:
    runs = _queue(client, submission)
    with _following(client, runs, is_temporary=is_temporary):
        succeeded = [_await_output(client, run) for run in runs]
    if all(succeeded):
        submission.destination.finish(client, submission.tasks, submission.options["tenant"])
    for run in runs:
        print_job_answers(client, run.job.name)
    return all(succeeded)


def _queue(client: Client, submission: Submission, video_run: Run | None = None) -> list[Run]:
    try:
        if submission.destination.is_table and not submission.detach:
            return in_turn(client, lambda: queue_jobs(client, submission))
        return queue_jobs(client, submission, video_run)
    except KeyboardInterrupt:
        stderr().print("\n[yellow]Upload interrupted.[/] A job that was not uploaded completely does not run.")
        raise typer.Exit(130) from None


@contextmanager
def _following(client: Client, runs: Sequence[Run], *, is_temporary: bool) -> Iterator[None]:
    """Handle an interruption of the block, which follows jobs to their end."""
    jobs = [run.job for run in runs]
    with cancelled_on_interrupt(client, jobs) if is_temporary else interruptible(*(job.name for job in jobs)):
        yield
    for run in runs:
        if run.manifest is not None:
            run.manifest.unlink(missing_ok=True)


def _detach(run: Run) -> bool:
    """Print a job's name, and return whether all of its items were queued."""
    stdout().print(run.job.name)
    stderr().print(f"Queued. Collect it with [bold]zoofleet jobs results {run.job.name} --follow --out DIR[/].")
    WaitNotices().show(run.job)
    print_failures(run.unsent)
    return not run.unsent


def _await_output(client: Client, run: Run) -> bool:
    seconds = sum(run.videos.seconds.values()) * len(run.job.tasks) if run.videos else 0.0
    return await_output(client, run.job, run.unsent, seconds)


def _collect(client: Client, run: Run, writer: ResultWriter, submission: Submission) -> bool:
    return collect(
        client,
        run.job,
        writer,
        run.unsent,
        videos=run.videos,
        video_tasks=submission.video_tasks,
        annotates_videos=submission.annotates_videos,
    )
