"""How the jobs of `zoofleet submit` reach the cluster: uploaded, or read in place."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zoofleet._cli.console import Bar, progress, stderr, warn
from zoofleet._cli.reports import print_failures, queueing_notice
from zoofleet._portable import WINDOWS
from zoofleet.errors import (
    NotFoundError,
    PermissionDeniedError,
    ResourceExhaustedError,
    UnimplementedError,
    ZoofleetError,
)

if TYPE_CHECKING:
    from zoofleet import Client, Job, Task, Videos, VideoTask
    from zoofleet._cli.inputs import Selection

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


def queue_jobs(
    client: Client,
    found: Selection,
    tasks: list[Task],
    video_tasks: list[VideoTask],
    options: dict[str, Any],
    *,
    detach: bool,
) -> list[Run]:
    """Queue a job for the items and one for the videos: both or neither."""
    runs: list[Run] = []
    try:
        if found.items:
            in_place = _queue_in_place(client, found, tasks, options, detach=detach)
            runs.append(in_place or _upload(client, found, tasks, options))
        if found.videos:
            output = options["output"]
            # A folder of parts holds one job's output; dataset readers ignore names with `_`.
            if runs and output is not None and output.format.name != "DELTA":
                options = options | {"output": replace(output, uri=f"{output.uri.rstrip('/')}/_videos")}
            runs.append(_upload_videos(client, found.videos, video_tasks, options))
    except BaseException:
        for run in runs:
            with suppress(ZoofleetError):
                client.cancel_job(run.job.name)
        raise
    return [replace(runs[0], unsent=[*found.failures, *runs[0].unsent]), *runs[1:]]


def _queue_in_place(
    client: Client, found: Selection, tasks: list[Task], options: dict[str, Any], *, detach: bool
) -> Run | None:
    """Queue a large job from a manifest of the files. None if the job is small or the cluster cannot read them."""
    from zoofleet._cli.inputs import is_larger, new_manifest_path, write_manifest
    from zoofleet._client.items import PendingManifest

    if WINDOWS or not is_larger(found.items, _DETACHED_UPLOAD_BYTES if detach else _UPLOAD_BYTES):
        return None
    try:
        if not client.get_upload_limits().reads_local_files:
            return None
        manifest = new_manifest_path()
    except (UnimplementedError, OSError):
        return None
    try:
        listed = PendingManifest(manifest.as_uri(), write=partial(write_manifest, manifest, found.items))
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


def _upload(client: Client, found: Selection, tasks: list[Task], options: dict[str, Any]) -> Run:
    from zoofleet._cli.inputs import Upload

    with progress() as bars, queueing_notice(lambda: sum(task.completed for task in bars.tasks)):
        bar = Bar(bars, "Sending", len(found.items), "items")
        upload = Upload(found.items, lambda count, errors: bar.show(count, errors=errors))
        try:
            return Run(client.create_job(upload, tasks, **options), upload.failures)
        except ResourceExhaustedError:
            stderr().print("If the cluster can read the files, pass their folder or bucket with --manifest instead.")
            raise
        except ZoofleetError:
            print_failures(upload.failures)  # they explain a job without items
            raise


def _upload_videos(client: Client, paths: list[str], tasks: list[VideoTask], options: dict[str, Any]) -> Run:
    from zoofleet import Videos

    videos = Videos(paths)
    with progress() as bars:
        bar = Bar(bars, "Sending", len(paths), "videos")
        job = client.create_job(videos, tasks, **options)
        bar.show(len(paths))
    for warning in videos.warnings[:_MAX_WARNINGS]:
        warn(warning)
    return Run(job, videos=videos)
