"""Runs a submission: queues its jobs, follows them and writes their results."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

import typer

from zoofleet import Client, Job, OutputFormat
from zoofleet._cli import kept_jobs, resuming
from zoofleet._cli.delta_output import in_turn
from zoofleet._cli.queueing import Run, queue_jobs
from zoofleet._cli.reports import WaitNotices, cancelled_on_interrupt, interruptible, print_failures
from zoofleet._cli.results.answers import print_folder_answers, print_job_answers
from zoofleet._cli.results.collect import await_output, collect
from zoofleet._cli.results.output import ResultWriter
from zoofleet._cli.submission import Submission
from zoofleet._outputs.updates.unfinished import Unfinished
from zoofleet._terminal.console import notice, stderr, stdout
from zoofleet.errors import NotFoundError, PermissionDeniedError

if TYPE_CHECKING:
    from zoofleet._local.temporary import TemporaryCluster


class _CannotResumeError(Exception):
    """The finished results of an interrupted run turn out to be unusable."""


def run_submission(client: Client, submission: Submission, temporary: TemporaryCluster | None) -> bool:
    """Run a submission, and return whether everything succeeded. `temporary` is the command's own cluster, if any."""
    if submission.detach:
        queued = [_detach(run) for run in _queue(client, submission)]
        return all(queued)
    run = _run_into_folder if submission.destination.is_written_here else _run_with_output
    succeeded = run(client, submission, temporary)
    if temporary is not None:
        temporary.release_jobs()
    return succeeded


def _run_into_folder(client: Client, submission: Submission, temporary: TemporaryCluster | None) -> bool:
    folder, marker = submission.destination.folder, resuming.describe(client, submission)
    resumed = resuming.resume(client, submission, marker, is_temporary=temporary is not None)
    if temporary is not None and resumed.video_run is None:
        for job in client.list_jobs():  # kept for a folder that was deleted or replaced
            if not job.finished:
                client.cancel_job(job.name)
    try:
        succeeded, has_written = _write_folder(client, submission, temporary, marker, resumed)
    except _CannotResumeError as error:
        notice(f"Starting again: {error}.")
        Unfinished.remove(folder)
        succeeded, has_written = _write_folder(client, submission, temporary, marker, resuming.Resumed())
    submission.destination.finish(client, submission.tasks, submission.options["tenant"])
    Unfinished.remove(folder)
    if has_written:
        print_folder_answers(folder, submission.files.items if submission.merges else ())
    return succeeded


def _write_folder(
    client: Client,
    submission: Submission,
    temporary: TemporaryCluster | None,
    marker: Unfinished,
    resumed: resuming.Resumed,
) -> tuple[bool, bool]:
    """Return whether everything succeeded, and whether the folder has this run's results."""
    # Locked first, so that a second run queues nothing.
    with closing(submission.open_writer(resumes=bool(resumed.count))) as writer:
        writer.count_drawn(resumed.picture_count)
        try:
            runs = _queue(client, resumed.skipping(submission), resumed.video_run)
        except (NotFoundError, PermissionDeniedError) as error:
            if resumed.count and "--skip-done" in str(error):  # it is on another machine, behind a tunnel
                raise _CannotResumeError("the cluster cannot read the finished results") from error
            raise
        with _following(client, runs, temporary):
            writer.file.mark_unfinished(resuming.with_jobs(marker, runs))
            succeeded = [_collect(client, run, writer, submission) for run in runs]
        has_written = not writer.file.has_earlier
    if resumed.count:
        jobs = [client.get_job(run.job.name) for run in runs]
        if not resumed.is_exact(submission, jobs, writer.file.replaced_count):
            raise _CannotResumeError("the input no longer has some items of the interrupted run")
    return all(succeeded), has_written


def _run_with_output(client: Client, submission: Submission, temporary: TemporaryCluster | None) -> bool:
    kept = [] if temporary is None else kept_jobs.take_over(client, submission)
    if kept:
        _finish_kept_jobs(client, kept, temporary)
    runs = _queue(client, submission)
    with _following(client, runs, temporary):
        succeeded = [_await_output(client, run) for run in runs]
    if all(succeeded):
        submission.destination.finish(client, submission.tasks, submission.options["tenant"])
    for run in runs:
        print_job_answers(client, run.job.name)
    outputs = (client.get_job(run.job.name).output for run in runs)
    if kept and all(output and not output.error for output in outputs):  # or the table may be unreadable
        succeeded.append(not kept_jobs.report_leftovers(kept))
    return all(succeeded)


def _finish_kept_jobs(client: Client, jobs: Sequence[Job], temporary: TemporaryCluster | None) -> None:
    with _following(client, list(map(Run, jobs)), temporary):
        for job in jobs:
            await_output(client, job, ())
            print_job_answers(client, job.name)
    notice("Checking for new and changed files.")


def _queue(client: Client, submission: Submission, video_run: Run | None = None) -> list[Run]:
    try:
        if submission.destination.is_table and not submission.detach:
            return in_turn(client, lambda: queue_jobs(client, submission))
        return queue_jobs(client, submission, video_run)
    except KeyboardInterrupt:
        stderr().print("\n[yellow]Upload interrupted.[/] A job that was not uploaded completely does not run.")
        raise typer.Exit(130) from None


@contextmanager
def _following(client: Client, runs: Sequence[Run], temporary: TemporaryCluster | None) -> Iterator[None]:
    """Handle an interruption of the block, which follows jobs to their end."""
    if temporary is None:
        handling = interruptible(*(run.job.name for run in runs))
    else:
        if any(map(_is_followed_again, runs)):
            temporary.keep_jobs()
        handling = cancelled_on_interrupt(client, [run.job for run in runs if not _is_followed_again(run)])
    with handling:
        yield
    for run in runs:
        if run.manifest is not None:
            run.manifest.unlink(missing_ok=True)


def _is_followed_again(run: Run) -> bool:
    """Return whether the repeated command needs a job itself, because no output has a part of a video."""
    return run.job.of_videos and (run.job.output is None or run.job.output.format is OutputFormat.DELTA)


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
