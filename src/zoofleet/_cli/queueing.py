"""How the jobs of `zoofleet submit` reach the cluster: uploaded, read in place, or listed in a manifest."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from zoofleet import Client, Job, Manifest, OutputFormat, Task, Videos, VideoTask
from zoofleet._cli.inputs import Upload, is_larger, new_manifest_path, write_manifest
from zoofleet._cli.reports import print_failures, queueing_notice
from zoofleet._cli.submission import JobOptions, Submission
from zoofleet._client.items import PendingManifest, item_ids
from zoofleet._portable import WINDOWS
from zoofleet._terminal.console import Bar, progress, stderr, warn
from zoofleet._values.video_names import order_of
from zoofleet._wire.limits import SEGMENT_ID_BYTES
from zoofleet._wire.locations import to_uri
from zoofleet.errors import (
    NotFoundError,
    PermissionDeniedError,
    ResourceExhaustedError,
    UnimplementedError,
    ZoofleetError,
)

_UPLOAD_BYTES: Final = 8 << 20
"""Above this size, a cluster that can read the files in place does so. An upload can cost more than the model."""

_DETACHED_UPLOAD_BYTES: Final = 1 << 30
"""The same with --detach, where a copy lets users remove their files: half of a tenant's default quota."""

_MAX_WARNINGS: Final = 10


@dataclass(frozen=True, slots=True)
class Run:
    """A queued job.

    Attributes:
        job: the job.
        unsent: the id and the error of each item that failed before the upload.
        videos: the job's videos, if they are on this machine.
        manifest: the manifest that was written for the job, if any.
    """

    job: Job
    unsent: Sequence[tuple[str, str]] = ()
    videos: Videos | None = None
    manifest: Path | None = None


def queue_jobs(client: Client, submission: Submission, video_run: Run | None = None) -> list[Run]:
    """Queue all jobs of a submission, or none. `video_run` is the job of its videos, if that exists already."""
    runs: list[Run] = []
    try:
        for run in _queue_by_route(client, submission, video_run):
            runs.append(run)  # noqa: PERF402 - a later one may fail
    except BaseException:
        for run in runs:
            with suppress(ZoofleetError):
                client.cancel_job(run.job.name)
        raise
    return [replace(runs[0], unsent=[*submission.files.failures, *runs[0].unsent]), *runs[1:]]


def _queue_by_route(client: Client, submission: Submission, video_run: Run | None) -> Iterator[Run]:
    """Choose the route of each job, and queue it. Local items and videos run as separate jobs."""
    if submission.manifest is not None:
        yield _queue_manifest(client, submission, submission.manifest)
    if submission.files.items:
        limit = _DETACHED_UPLOAD_BYTES if submission.detach else _UPLOAD_BYTES
        in_place = not WINDOWS and is_larger(submission.files.items, limit) and reads_local_files(client)
        run = (
            _queue_in_place(client, submission.files.items, submission.tasks, submission.options) if in_place else None
        )
        yield run or _upload(client, submission)
    if submission.files.videos:
        options = _video_options(submission)
        yield video_run or _queue_recording(client, submission, options) or _upload_videos(client, submission, options)


def reads_local_files(client: Client) -> bool:
    """Return whether the cluster says that it can read this machine's files."""
    try:
        return client.get_upload_limits().reads_local_files
    except (UnimplementedError, OSError):
        return False


def _queue_manifest(client: Client, submission: Submission, manifest: Manifest) -> Run:
    if manifest.uri.startswith("file:") or submission.merges:
        # Not earlier: until the folder exists, `to_uri` takes a name such as `out[1]` for a pattern.
        manifest = replace(manifest, result_folders=(to_uri(f"{submission.destination.folder}/"),))
    tasks = submission.video_tasks if submission.files.manifest_has_videos else submission.tasks
    with queueing_notice():
        return Run(client.create_job(manifest, tasks, **submission.options))


def _queue_recording(client: Client, submission: Submission, options: JobOptions) -> Run | None:
    """Have a recording read in place if the cluster writes its output, because only ranges continue earlier jobs."""
    recording, output = submission.video_tasks[0].recording, options["output"]
    if recording is None or not recording.joined or output is None or output.format is OutputFormat.COCO:
        return None
    if WINDOWS or not reads_local_files(client):
        return None
    paths = item_ids(map(Path, submission.files.videos), room=SEGMENT_ID_BYTES)
    names = sorted(paths, key=lambda name: order_of(name, recording.layout))
    return _queue_in_place(client, {name: (str(paths[name]),) for name in names}, submission.video_tasks, options)


def _queue_in_place(
    client: Client, items: dict[str, tuple[str, ...]], tasks: Sequence[Task | VideoTask], options: JobOptions
) -> Run | None:
    """Queue a job from a manifest of the files. None if that cannot be written, or the cluster cannot read it."""
    try:
        manifest = new_manifest_path()
    except OSError:
        return None
    try:
        listed = PendingManifest(manifest.as_uri(), write=partial(write_manifest, manifest, items))
        with queueing_notice():
            job = client.create_job(listed, tasks, **options)
    except ZoofleetError as error:
        manifest.unlink(missing_ok=True)
        if isinstance(error, NotFoundError | PermissionDeniedError):  # another machine, behind a tunnel
            return None
        raise
    except OSError:
        return None
    stderr().print("The cluster reads the files in place; do not move them until the job has finished.", soft_wrap=True)
    return Run(job, manifest=manifest)


def _upload(client: Client, submission: Submission) -> Run:
    with progress() as bars, queueing_notice(lambda: sum(task.completed for task in bars.tasks)):
        bar = Bar(bars, "Sending", len(submission.files.items), "items")
        upload = Upload(submission.files.items, lambda count, errors: bar.show(count, errors=errors))
        try:
            return Run(client.create_job(upload, submission.tasks, **submission.options), upload.failures)
        except ResourceExhaustedError:
            stderr().print("If the cluster can read the files, pass their folder or bucket with --manifest instead.")
            raise
        except ZoofleetError:
            print_failures(upload.failures)  # they explain a job without items
            raise


def _video_options(submission: Submission) -> JobOptions:
    options = submission.options
    # A folder of parts holds one job's output; dataset readers ignore names with `_`.
    if submission.files.items and (output := options["output"]) is not None and not submission.destination.is_table:
        return options | {"output": replace(output, uri=f"{output.uri.rstrip('/')}/_videos")}
    return options


def _upload_videos(client: Client, submission: Submission, options: JobOptions) -> Run:
    paths = submission.files.videos
    videos = Videos(paths)
    with progress() as bars:
        bar = Bar(bars, "Sending", len(paths), "videos")
        job = client.create_job(videos, submission.video_tasks, **options)
        bar.show(len(paths))
    for warning in videos.warnings[:_MAX_WARNINGS]:
        warn(warning)
    return Run(job, videos=videos)
