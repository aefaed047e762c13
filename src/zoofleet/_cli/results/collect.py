"""Follows a job to its end: writes its results to a folder, or waits for the scheduler to write them."""

from __future__ import annotations

import shlex
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from zoofleet._catalog import ModelName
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
from zoofleet._outputs.json_lines import entries_of
from zoofleet._portable import WINDOWS
from zoofleet._terminal.console import Bar, counted, escape, expected_results, job_state, progress, stdout
from zoofleet._terminal.counts import Totals
from zoofleet._wire.sources import uri_name
from zoofleet._wire.status import from_status

if TYPE_CHECKING:
    from zoofleet import Client, Job, Videos, VideoTask
    from zoofleet._cli.results.output import ResultWriter
    from zoofleet._outputs.updates.merged_results import FolderResults

_SLOW_SECONDS: Final = 1.0
"""Results that took this long are written at once, so that a kill before the next ones does not lose them."""

Failures = Sequence[tuple[str, str]]
"""The id and the error of each item that failed."""


def collect(
    client: Client,
    job: Job,
    writer: ResultWriter,
    unsent: Failures = (),
    *,
    follow: bool = True,
    videos: Videos | None = None,
    video_tasks: Sequence[VideoTask] = (),
    annotates_videos: bool = False,
) -> bool:
    """Write a job's results as they arrive, and print a summary.

    Args:
        client: a client of the scheduler.
        job: the job.
        writer: writes the results.
        unsent: the items that failed before the upload.
        follow: wait for further results until the job has finished.
        videos: the job's videos, if they are on this machine.
        video_tasks: the tasks of a video job, with its time range and the lines and zones to draw.
        annotates_videos: write annotated copies of `videos`.

    Returns:
        Whether nothing failed and the job did not end early.
    """
    reader = _Reader(client, job, writer, unsent, follow=follow)
    if job.of_videos:
        counts, extra = reader.read_frames(videos, video_tasks, annotate=annotates_videos)
    else:
        counts, extra = reader.read_items()
    is_whole = follow or job.finished
    is_good = _report(client.get_job(job.name), writer.file, reader.failures, counts, extra, is_whole=is_whole)
    if writer.undrawn_count and not job.of_videos:
        folder = f'"{writer.file.path.parent}"' if WINDOWS else shlex.quote(str(writer.file.path.parent))
        stdout().print(
            f"{counted(writer.undrawn_count, 'result')} not annotated because of --annotate-limit. To draw all, run "
            "again without it, or on a running cluster: "
            f"zoofleet jobs results {escape(job.name)} --annotate --out {escape(folder)}",
            soft_wrap=True,
        )
    return is_good


def collect_missing(client: Client, job: Job, writer: ResultWriter) -> None:
    """Write the successes of a finished job of items that the folder does not have yet."""
    stored: set[int] = set()
    with writer.file.path.open("rb") as file:
        for line in () if writer.file.has_earlier else file:
            with suppress(ValueError):
                stored.update(hash((each.name, each.version, each.digest)) for each in entries_of(line))
            if writer.is_resumed and b'"annotated":' in line:
                writer.count_drawn(1)
    _start(client, job, writer)
    for results in result_batches(client, job.name, follow=False):
        for result in results:
            key = hash((result.item_id, result.source.version, result.task_digest))
            if key not in stored and not result.HasField("error"):
                writer.write(result)


class _Reader:
    """Passes a job's results to a writer, and shows the progress. The arguments are those of `collect`.

    Attributes:
        failures: the failures so far.
    """

    def __init__(self, client: Client, job: Job, writer: ResultWriter, unsent: Failures, *, follow: bool) -> None:
        self.failures = list(unsent)
        self._client = client
        self._job = job
        self._writer = writer
        self._follow = follow
        self._started = time.monotonic()
        self._manifest = _start(client, job, writer)
        self._count = 0
        self._is_written = True

    def read_items(self) -> tuple[str, str]:
        """Read a job of items. Return the summary's counts, and its text after the file's name."""
        job, writer = self._job, self._writer
        with progress() as bars, JobMonitor(self._client, job) as monitor:
            bar = Bar(bars, "Results", expected_results(job) or None, "results")
            flushed = time.monotonic()
            for results in result_batches(self._client, job.name, follow=self._follow):
                monitor.note_results()
                is_slow = time.monotonic() - flushed > _SLOW_SECONDS
                writer.expect(monitor.job.result_count, sum(job.skipped.values()))
                for result in results:
                    self._count += 1
                    if result.HasField("error"):
                        self._add_failure(result.item_id, from_status(result.error))
                    if self._is_written:
                        writer.write(result, self._manifest)
                writer.flush(wait=is_slow)
                flushed = time.monotonic()
                bar.show(self._count, total=max(self._count, expected_results(monitor.job)), errors=len(self.failures))
        writer.flush()
        seconds = time.monotonic() - self._started
        rate = self._count / max(seconds, 1e-9)
        counts = f"{counted(self._count, 'result')} in {seconds:.1f} s ({rate:.1f}/s), {len(self.failures)} failed"
        return counts, f", {counted(writer.picture_count, 'annotated image')}" if writer.picture_count else ""

    def read_frames(self, videos: Videos | None, tasks: Sequence[VideoTask], *, annotate: bool) -> tuple[str, str]:
        """Read a job of videos, print its totals, and return what `read_items` does."""
        job, writer = self._job, self._writer
        total = round(sum(videos.seconds.values()) * len(job.tasks)) if videos else None
        reached: dict[tuple[str, str], float] = {}
        done, totals = 0.0, Totals()
        annotated = AnnotatedVideos(writer.file, videos.last_frames if videos and annotate else {}, tasks)
        with progress() as bars, JobMonitor(self._client, job) as monitor, closing(annotated):
            bar = Bar(bars, "Results", total, "s of video")
            for frame in self._client.read_video_results(job.name, follow=self._follow):
                self._count += 1
                for result in frame.results:
                    done += frame.pts - reached.get((frame.video, result.model), frame.pts)
                    reached[frame.video, result.model] = frame.pts
                    if result.error is not None:
                        self._add_failure(frame.video, result.error)
                if self._is_written:
                    writer.write_frame(frame, self._manifest, is_local=bool(videos), annotated=annotated.add(frame))
                    totals.add(frame)
                bar.show(round(done), total=total or _estimated_total(monitor.job, done), errors=len(self.failures))
        totals.print()
        has_range = any(task.recording and (task.recording.since or task.recording.until) for task in tasks)
        if has_range and not self._count and not self._client.get_job(job.name).skipped:
            self.failures.append((job.name, "no frame is in the time range; check --since, --until and --time-zone"))
        seconds = time.monotonic() - self._started
        counts = f"{counted(self._count, 'frame')} in {seconds:.1f} s, {counted(len(self.failures), 'error')}"
        return counts, f", {counted(len({video for video, _ in reached}), 'video')}"

    def _add_failure(self, name: str, error: Exception) -> None:
        self.failures.append((name, str(error)))
        if self._count == 1:
            self._is_written = not _is_failed_start(self._client, self._job, self._writer.file)


def _start(client: Client, job: Job, writer: ResultWriter) -> str:
    """Tell the file that a job's results follow. Return the name of the job's manifest; empty if it has none."""
    writer.expect_models(task.model_name for task in job.tasks)
    file = writer.file
    file.set_complete(is_complete=False)
    if file.merges and not writer.is_resumed:  # only the results of different runs compete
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


def ended_early(job: Job) -> bool:
    """Return whether a job has failed or was cancelled."""
    return job.state.name in ("FAILED", "CANCELLED")


def _is_failed_start(client: Client, job: Job, file: FolderResults) -> bool:
    """Return whether a job ended without any success, so that its errors must not replace earlier results."""
    if not file.has_earlier:
        return False
    job = client.get_job(job.name)
    return ended_early(job) and job.committed_count == job.error_count


def _report(job: Job, file: FolderResults, failures: Failures, counts: str, extra: str, *, is_whole: bool) -> bool:
    if is_whole and job.finished and not ended_early(job):
        file.set_complete(is_complete=True, manifest=uri_name(job.manifest_uri))
    if file.has_earlier:
        target = f"; kept the earlier results in {file.path}"
    else:
        file.begin()
        target = f" → {file.path}{extra}"
    print_failures(failures)
    stdout().print(f"{escape(job.name)} {job_state(job)}: {escape(counts + target)}", soft_wrap=True)
    print_details(job)
    return not failures and not ended_early(job)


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
