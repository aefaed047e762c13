"""How the jobs of `zoofleet submit` reach the cluster: uploaded, read in place, or listed in a manifest."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Final

from zoofleet import Client, Job, Videos
from zoofleet._cli.console import Bar, progress, stderr, warn
from zoofleet._cli.inputs import Upload, is_larger, new_manifest_path, write_manifest
from zoofleet._cli.options import to_uri
from zoofleet._cli.reports import print_failures, queueing_notice
from zoofleet._cli.submission import Submission
from zoofleet._client.items import PendingManifest
from zoofleet._portable import WINDOWS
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


class _Route(Enum):
    """How the inputs of a job reach the cluster."""

    MANIFEST = auto()
    IN_PLACE = auto()
    UPLOAD = auto()
    VIDEO_SEGMENTS = auto()


def queue_jobs(client: Client, submission: Submission) -> list[Run]:
    """Queue all jobs of a submission, or none."""
    runs: list[Run] = []
    try:
        for route in _choose_routes(client, submission):
            match route:
                case _Route.MANIFEST:
                    runs.append(_queue_manifest(client, submission))
                case _Route.IN_PLACE:
                    runs.append(_queue_in_place(client, submission) or _upload(client, submission))
                case _Route.UPLOAD:
                    runs.append(_upload(client, submission))
                case _Route.VIDEO_SEGMENTS:
                    runs.append(_upload_videos(client, submission))
    except BaseException:
        for run in runs:
            with suppress(ZoofleetError):
                client.cancel_job(run.job.name)
        raise
    return [replace(runs[0], unsent=[*submission.files.failures, *runs[0].unsent]), *runs[1:]]


def _choose_routes(client: Client, submission: Submission) -> list[_Route]:
    """Return the route of each job. Local items and videos run as separate jobs."""
    if submission.manifest is not None:
        return [_Route.MANIFEST]
    routes = []
    if submission.files.items:
        limit = _DETACHED_UPLOAD_BYTES if submission.detach else _UPLOAD_BYTES
        in_place = not WINDOWS and is_larger(submission.files.items, limit) and _reads_local_files(client)
        routes.append(_Route.IN_PLACE if in_place else _Route.UPLOAD)
    if submission.files.videos:
        routes.append(_Route.VIDEO_SEGMENTS)
    return routes


def _reads_local_files(client: Client) -> bool:
    try:
        return client.get_upload_limits().reads_local_files
    except (UnimplementedError, OSError):
        return False


def _queue_manifest(client: Client, submission: Submission) -> Run:
    manifest = submission.manifest
    assert manifest is not None  # noqa: S101 - the route implies it
    if manifest.uri.startswith("file:") or submission.merges:
        # Not earlier: until the folder exists, `to_uri` takes a name such as `out[1]` for a pattern.
        manifest = replace(manifest, result_folders=(to_uri(f"{submission.destination.folder}/"),))
    tasks = submission.video_tasks if submission.files.manifest_has_videos else submission.tasks
    with queueing_notice():
        return Run(submission.options.create_job(client, manifest, tasks))


def _queue_in_place(client: Client, submission: Submission) -> Run | None:
    """Queue a job from a manifest of the files. None if that cannot be written, or the cluster cannot read it."""
    try:
        manifest = new_manifest_path()
    except OSError:
        return None
    try:
        listed = PendingManifest(manifest.as_uri(), write=partial(write_manifest, manifest, submission.files.items))
        with queueing_notice():
            job = submission.options.create_job(client, listed, submission.tasks)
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
            return Run(submission.options.create_job(client, upload, submission.tasks), upload.failures)
        except ResourceExhaustedError:
            stderr().print("If the cluster can read the files, pass their folder or bucket with --manifest instead.")
            raise
        except ZoofleetError:
            print_failures(upload.failures)  # they explain a job without items
            raise


def _upload_videos(client: Client, submission: Submission) -> Run:
    paths, options = submission.files.videos, submission.options
    # A folder of parts holds one job's output; dataset readers ignore names with `_`.
    if submission.files.items and options.output is not None and not submission.destination.is_table:
        output = replace(options.output, uri=f"{options.output.uri.rstrip('/')}/_videos")
        options = replace(options, output=output)
    videos = Videos(paths)
    with progress() as bars:
        bar = Bar(bars, "Sending", len(paths), "videos")
        job = options.create_job(client, videos, submission.video_tasks)
        bar.show(len(paths))
    for warning in videos.warnings[:_MAX_WARNINGS]:
        warn(warning)
    return Run(job, videos=videos)
