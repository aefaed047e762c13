"""Follows a job to its end: writes its results to a folder, or waits for the scheduler to write them."""

from __future__ import annotations

import shlex
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

from zoofleet._catalog import ModelName
from zoofleet._cli.console import Bar, counted, escape, expected_results, job_state, progress, stdout
from zoofleet._cli.counts import Totals
from zoofleet._cli.reports import (
    JobMonitor,
    WaitNotices,
    has_all_results,
    print_details,
    print_failures,
    print_output,
    result_noun,
    wait_for_output,
)
from zoofleet._cli.results.video_jobs import AnnotatedVideos
from zoofleet._client.client import result_batches
from zoofleet._outputs.folder_rows import located, name_in_record
from zoofleet._outputs.records import frame_record
from zoofleet._portable import WINDOWS
from zoofleet._wire.sources import LocalSources, uri_name
from zoofleet._wire.status import from_status

if TYPE_CHECKING:
    from zoofleet import Client, Job, Videos, VideoTask
    from zoofleet._cli.results.output import ResultWriter
    from zoofleet._outputs.updates.merged_results import FolderResults

Failures = Sequence[tuple[str, str]]
"""The id and the error of each item that failed."""


def collect(client: Client, job: Job, writer: ResultWriter, unsent: Failures = (), *, follow: bool = True) -> bool:
    """Write a job's results as they arrive, and print a summary.

    Args:
        client: a client of the scheduler.
        job: the job.
        writer: writes the results.
        unsent: the items that failed before the upload.
        follow: wait for further results until the job has finished.

    Returns:
        Whether no item failed and the job did not end early.
    """
    failures = list(unsent)
    started = time.monotonic()
    count, is_written = 0, True
    manifest = _start(client, job, writer.file)
    is_whole = follow or job.finished
    with progress() as bars, JobMonitor(client, job) as monitor:
        bar = Bar(bars, "Results", expected_results(job) or None, "results")
        for results in result_batches(client, job.name, follow=follow):
            monitor.note_results()
            writer.expect(monitor.job.result_count, sum(job.skipped.values()))
            for result in results:
                count += 1
                if result.HasField("error"):
                    failures.append((result.item_id, str(from_status(result.error))))
                    if count == 1:
                        is_written = not _is_failed_start(client, job, writer.file)
                if is_written:
                    writer.write(result, manifest)
            writer.flush(wait=False)
            bar.show(count, total=max(count, expected_results(monitor.job)), errors=len(failures))
    writer.flush()
    seconds = time.monotonic() - started
    counts = (
        f"{counted(count, 'result')} in {seconds:.1f} s ({count / max(seconds, 1e-9):.1f}/s), {len(failures)} failed"
    )
    extra = f", {counted(writer.picture_count, 'annotated image')}" if writer.picture_count else ""
    is_good = _report(client.get_job(job.name), writer.file, failures, counts, extra, is_whole=is_whole)
    if writer.undrawn_count:
        folder = f'"{writer.file.path.parent}"' if WINDOWS else shlex.quote(str(writer.file.path.parent))
        stdout().print(
            f"{counted(writer.undrawn_count, 'result')} not annotated because of --annotate-limit. To draw all, run "
            "again without it, or on a running cluster: "
            f"zoofleet jobs results {escape(job.name)} --annotate --out {escape(folder)}",
            soft_wrap=True,
        )
    return is_good


def collect_videos(
    client: Client,
    job: Job,
    file: FolderResults,
    videos: Videos | None = None,
    unsent: Failures = (),
    *,
    annotate: bool = False,
    tasks: Sequence[VideoTask] = (),
    follow: bool = True,
) -> bool:
    """Write the results of a video job frame by frame as they arrive, and print a summary.

    Args:
        client: a client of the scheduler.
        job: the job.
        file: gets the results. Annotated videos are written beside it.
        videos: the job's videos, if they are on this machine.
        unsent: the files that failed before the upload.
        annotate: write annotated copies of `videos`.
        tasks: the job's tasks, which say what to draw in them.
        follow: wait for further results until the job has finished.

    Returns:
        Whether nothing failed and the job did not end early.
    """
    failures = list(unsent)
    started = time.monotonic()
    total = round(sum(videos.seconds.values()) * len(job.tasks)) if videos else None
    reached: dict[tuple[str, str], float] = {}
    count, done, is_written = 0, 0.0, True
    last_frames = videos.last_frames if videos and annotate else {}
    annotated, totals = AnnotatedVideos(file, last_frames, tasks), Totals()
    manifest, sources = _start(client, job, file), LocalSources()
    is_whole = follow or job.finished
    with progress() as bars, JobMonitor(client, job) as monitor, closing(annotated):
        bar = Bar(bars, "Results", total, "s of video")
        for count, frame in enumerate(client.read_video_results(job.name, follow=follow), 1):
            for result in frame.results:
                done += frame.pts - reached.get((frame.video, result.model), frame.pts)
                reached[frame.video, result.model] = frame.pts
                if result.error is not None:
                    failures.append((frame.video, str(result.error)))
                    if count == 1:
                        is_written = not _is_failed_start(client, job, file)
            if is_written:
                paths = [frame.video] if videos else []
                results = tuple(located(result, frame.video, paths, sources) for result in frame.results)
                record = frame_record(replace(frame, results=results), named=True)
                if manifest and any(result.error and not result.source for result in results):
                    record["manifest"] = manifest
                if (copy := annotated.add(frame)) is not None:
                    record["annotated"] = name_in_record(copy)
                file.write(record)
                totals.add(frame)
            bar.show(round(done), total=total or _estimated_total(monitor.job, done), errors=len(failures))
    totals.print()
    has_range = any(task.recording and (task.recording.since or task.recording.until) for task in tasks)
    if has_range and not count and not client.get_job(job.name).skipped:
        failures.append((job.name, "no frame is in the time range; check --since, --until and --time-zone"))
    counts = f"{counted(count, 'frame')} in {time.monotonic() - started:.1f} s, {counted(len(failures), 'error')}"
    extra = f", {counted(len({video for video, _ in reached}), 'video')}"
    return _report(client.get_job(job.name), file, failures, counts, extra, is_whole=is_whole)


def _start(client: Client, job: Job, file: FolderResults) -> str:
    """Tell the file that a job's results follow. Return the name of the job's manifest; empty if it has none."""
    file.set_complete(is_complete=False)
    file.expect_job(job.name, round(job.create_time.timestamp() * 1000) if job.create_time else 0)
    if file.merges and any(ModelName.parse(str(task.model)).is_custom for task in job.tasks):
        named = {each.model: each.pinned_model for each in client.list_weights(tenant=job.tenant)}
        file.expect_weights(named)
    return uri_name(job.manifest_uri)


def _estimated_total(job: Job, done: float) -> int | None:
    """Estimate the seconds of video in a job, of which `done` are analyzed. None if that is not possible yet."""
    if job.expanding or not job.committed_count or job.end_time is not None:
        return None
    return round(done * expected_results(job) / job.committed_count)


def _ended_early(job: Job) -> bool:
    return job.state.name in ("FAILED", "CANCELLED")


def _is_failed_start(client: Client, job: Job, file: FolderResults) -> bool:
    """Return whether a job ended without any success, so that its errors must not replace earlier results."""
    if not file.has_earlier:
        return False
    job = client.get_job(job.name)
    return _ended_early(job) and job.committed_count == job.error_count


def _report(job: Job, file: FolderResults, failures: Failures, counts: str, extra: str, *, is_whole: bool) -> bool:
    if is_whole and job.finished and not _ended_early(job):
        file.set_complete(is_complete=True, manifest=uri_name(job.manifest_uri))
    if file.has_earlier:
        target = f"; kept the earlier results in {file.path}"
    else:
        file.begin()
        target = f" → {file.path}{extra}"
    print_failures(failures)
    stdout().print(f"{escape(job.name)} {job_state(job)}: {escape(counts + target)}", soft_wrap=True)
    print_details(job)
    return not failures and not _ended_early(job)


def await_output(client: Client, job: Job, unsent: Failures, seconds: float = 0.0) -> bool:
    """Show a job's progress until its output is complete or has failed, and print a summary.

    Args:
        client: a client of the scheduler.
        job: a job with an output.
        unsent: the items that failed before the upload.
        seconds: for a video job, the seconds of video summed over all tasks; 0 if unknown.

    Returns:
        Whether every item succeeded and all results were written.
    """
    noun, notices = result_noun(job), WaitNotices()
    with progress() as bars:
        bar = Bar(bars, "Results", None, "s of video" if seconds else f"{noun}s")
        for state in client.watch_job(job.name):
            notices.show(state)
            done, total = state.committed_count, expected_results(state)
            if seconds:  # segments are about equally long
                done, total = round(seconds * done / max(total, 1)), round(seconds)
            bar.show(done, total=total, errors=state.error_count)
            if has_all_results(state):
                break
    job = wait_for_output(client, job.name, notices)
    print_failures(unsent)
    stdout().print(
        f"{escape(job.name)} {job_state(job)}: {counted(job.committed_count, noun)}, "
        f"{counted(job.error_count + len(unsent), 'error')}",
        soft_wrap=True,
    )
    print_details(job)
    print_output(job)
    is_written = job.output is not None and job.output.error is None
    return is_written and job.state.name == "SUCCEEDED" and not job.error_count and not unsent
