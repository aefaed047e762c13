"""Resumes an interrupted `submit` into a local folder, with the results that an uninterrupted run would give.

The finished results stay, and the new jobs skip them if they are still fresh. A job of videos is followed again,
unless local ones have changed, because only the cluster has the segments of an unfinished video.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from zoofleet import Client, Detect, Job, JobState, Videos
from zoofleet._catalog import ModelName
from zoofleet._cli.queueing import Run, reads_local_files
from zoofleet._cli.results.collect import collect, collect_missing, ended_early
from zoofleet._cli.results.output import ResultWriter
from zoofleet._cli.submission import Submission
from zoofleet._outputs.updates.done_items import done_count
from zoofleet._outputs.updates.identity import Entry
from zoofleet._outputs.updates.merged_results import FolderResults
from zoofleet._outputs.updates.unfinished import Unfinished
from zoofleet._portable import path_of
from zoofleet._terminal.console import counted, notice
from zoofleet._wire.sources import LocalSources
from zoofleet.errors import JobNotFoundError, PermissionDeniedError


@dataclass(frozen=True, slots=True)
class Resumed:
    """What a run takes over from an interrupted one.

    Attributes:
        count: the finished results that stay in a folder whose other results are replaced. A video counts once.
        picture_count: the annotated images of those.
        video_run: the job of the videos, if it can be followed again.
    """

    count: int = 0
    picture_count: int = 0
    video_run: Run | None = None

    def skipping(self, submission: Submission) -> Submission:
        """Return a submission that skips the finished results."""
        if not self.count:
            return submission
        done = (*submission.options["skip_done"], submission.destination.folder)
        return replace(submission, options=submission.options | {"skip_done": done})

    def is_exact(self, submission: Submission, jobs: Sequence[Job], replaced_count: int) -> bool:
        """Return whether the jobs have skipped or replaced each finished result. If not, its item is gone."""
        if any(job.state is not JobState.SUCCEEDED for job in jobs):
            return True
        skipped = sum(done_count(job.skipped) * len(job.tasks) for job in jobs)
        kept = self.count - replaced_count
        return kept <= skipped if _skips_other_outputs(submission) else kept == skipped


def describe(client: Client, submission: Submission) -> Unfinished:
    """Return the marker of a submission, without its jobs. Call this before its videos are read."""
    command = _digest(
        Path.cwd(),
        submission.manifest,
        _list_version(submission),
        submission.video_tasks,
        submission.options["tenant"],
        submission.options["skip_done"],
        (submission.annotates_images, submission.annotates_videos, submission.annotate_limit),
    )
    if not (videos := submission.files.videos):
        return Unfinished(command, [])
    versions = list(map(LocalSources().identity, videos))
    return Unfinished(command, [], _digest(videos, versions, *pinned_weights(client, submission)))


def with_jobs(marker: Unfinished, runs: Sequence[Run]) -> Unfinished:
    """Return a marker with the jobs that were queued."""
    marker = replace(marker, jobs=[run.job.name for run in runs])
    videos = runs[-1].videos
    return marker if videos is None else replace(marker, seconds=videos.seconds, last_frames=videos.last_frames)


def resume(client: Client, submission: Submission, marker: Unfinished, *, is_temporary: bool) -> Resumed:
    """Take over the results and jobs of an interrupted run of the same command, if the folder has one.

    Raises:
        FailedPreconditionError: another run is writing the folder.
    """
    folder = submission.destination.folder
    earlier = Unfinished.read(folder)
    if earlier is None or earlier.command != marker.command:
        return Resumed()
    video_run, can_skip = None, _can_skip(client, submission)
    # The lock shows that the run has ended, so its jobs have no reader.
    with closing(submission.open_writer(resumes=not earlier.has_earlier)) as writer:
        writer.file.mark_unfinished(earlier)
        is_empty = not writer.file.path.stat().st_size
        for job in _existing(client, earlier.jobs):
            if not can_skip and submission.manifest is not None:
                advice = f" To collect the interrupted job instead, run 'zoofleet jobs results {job.name}'."
                notice("Starting again." + ("" if is_temporary else advice))
            elif marker.videos and marker.videos == earlier.videos and _can_follow(job, is_empty=is_empty):
                video_run = _video_run(job, submission, earlier)
                notice(f"Resuming {job.name}.")
            elif submission.manifest is not None and _can_follow(job, is_empty=is_empty):
                notice(f"Resuming {job.name}. A second job then checks for new, changed and failed files.")
                collect(client, job, writer, video_tasks=submission.video_tasks)
            else:
                _take_results(client, job, writer)
        has_earlier = writer.file.has_earlier
    if submission.merges or has_earlier or not (can_skip or video_run):
        return Resumed(video_run=video_run)
    with FolderResults(folder) as file:
        count, picture_count = file.keep_finished(_input_test(submission) if can_skip else lambda _: False)
    if count:
        has_videos = submission.files.videos or submission.files.manifest_has_videos
        unit = " A whole video counts as one result per model." if has_videos else ""
        notice(f"Resuming the interrupted run, which has {counted(count, 'finished result')} in {file.path}.{unit}")
    return Resumed(count, picture_count, video_run)


def _digest(*values: object) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()


def _skips_other_outputs(submission: Submission) -> bool:
    """Return whether `Resumed.is_exact` cannot notice a lost item, because other outputs add to the skipped ones."""
    return bool(submission.options["skip_done"]) and not submission.merges


def _list_version(submission: Submission) -> object:
    """Return the version of a local list or shard, if no other check would notice that it has changed."""
    if submission.manifest is None or not _skips_other_outputs(submission):
        return None
    path = path_of(submission.manifest.uri)
    return None if path.endswith("/") else LocalSources().identity(path)


def pinned_weights(client: Client, submission: Submission) -> Iterator[str]:
    """Yield the digests that the names of custom weights stand for now."""
    crops = [task.crop_task for task in submission.tasks if isinstance(task, Detect) and task.crop_task is not None]
    for task in (*submission.tasks, *crops):
        if ModelName.parse(task.model).is_custom:
            yield client.get_weights(task.model, tenant=submission.options["tenant"]).pinned_model


def _existing(client: Client, names: Sequence[str]) -> list[Job]:
    jobs = []
    for name in names:
        with suppress(JobNotFoundError, PermissionDeniedError):
            jobs.append(client.get_job(name))
    return jobs


def _can_follow(job: Job, *, is_empty: bool) -> bool:
    """Return whether a job will have the results of all videos that the folder lacks."""
    has_lost_skipped = done_count(job.skipped) and is_empty  # `rm out/*` leaves the marker
    return job.of_videos and not ended_early(job) and not has_lost_skipped


def _can_skip(client: Client, submission: Submission) -> bool:
    """A recording needs all of its files, and the scheduler of a manifest must read the folder itself."""
    if submission.is_one_recording or submission.manifest is None:
        return not submission.is_one_recording
    is_checked = submission.manifest.uri.startswith("file:") or not _skips_other_outputs(submission)
    return is_checked and reads_local_files(client)


def _video_run(job: Job, submission: Submission, marker: Unfinished) -> Run:
    videos = Videos(submission.files.videos)
    videos.seconds.update(marker.seconds)
    videos.last_frames.update(marker.last_frames)
    return Run(job, videos=videos)


def _take_results(client: Client, job: Job, writer: ResultWriter) -> None:
    """Stop a job that kept running, and write what it has finished meanwhile."""
    if not job.finished:
        client.cancel_job(job.name)
    if not job.of_videos:
        collect_missing(client, job, writer)


def _input_test(submission: Submission) -> Callable[[Entry], bool]:
    """Return a test of whether a stored result's item may still be in the input."""
    if submission.manifest is not None:
        return lambda entry: may_exist(entry.source)
    videos = set(map(LocalSources().uri, submission.files.videos))
    return lambda entry: entry.name in submission.files.items or entry.source in videos


def may_exist(source: str) -> bool:
    """Return False if a result's source is a local file that is gone."""
    uri = source.partition(" ")[0].partition("#")[0]  # the first of a pair, or a member's shard
    return not uri.startswith("file:") or os.path.lexists(path_of(uri))
