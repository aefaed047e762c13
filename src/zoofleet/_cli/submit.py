"""`zoofleet submit`: a bulk job from files to results."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from zoofleet._cli.connection import connect, is_temporary, reach
from zoofleet._cli.console import escape, stderr, stdout, warn
from zoofleet._cli.model_arguments import model_names
from zoofleet._cli.options import (
    Address,
    Models,
    Pool,
    deadline_at,
    to_uri,
    warn_unused,
)
from zoofleet._cli.queueing import Run, queue_jobs
from zoofleet._cli.reports import WaitNotices, cancelled_on_interrupt, interruptible, print_failures, queueing_notice
from zoofleet._cli.results.video_jobs import recording_of
from zoofleet._cli.tasks import given_of, in_videos, takes_task_options, tasks_of
from zoofleet._portable import path_of
from zoofleet._wire.address import DEFAULT_ADDRESS
from zoofleet._wire.task_options import TASK_OPTIONS, VIDEO_OPTIONS

if TYPE_CHECKING:
    from zoofleet import Client, VideoTask
    from zoofleet._cli.results.output import ResultWriter


class _OutputFormat(Enum):
    """The members of `OutputFormat` by name."""

    JSONL = "jsonl"
    PARQUET = "parquet"
    COCO = "coco"
    DELTA = "delta"


@takes_task_options((*TASK_OPTIONS, *VIDEO_OPTIONS))
def submit(
    context: typer.Context,
    model: Models,
    paths: Annotated[
        list[str] | None, typer.Argument(metavar="PATH", help="Files, folders (with their subfolders) or globs.")
    ] = None,
    manifest: Annotated[
        str,
        typer.Option(
            metavar="PATH|URI",
            help="Instead of uploading files, let the scheduler read a list (.csv, .jsonl, .parquet or text), a shard "
            "(.tar, or .parquet with images), a folder or a quoted glob while the job runs.",
        ),
    ] = "",
    columns: Annotated[
        list[str] | None,
        typer.Option(
            "--column",
            metavar="NAME[:TYPE]",
            help="Copy this column of the manifest into the results. In tar shards, a suffix such as cls. Repeatable.",
            rich_help_panel="Input",
        ),
    ] = None,
    image_column: Annotated[
        str,
        typer.Option(metavar="NAME", help="The manifest's column of images or their URIs.", rich_help_panel="Input"),
    ] = "",
    member_suffix: Annotated[
        str,
        typer.Option(
            metavar="SUFFIX",
            help="Run only tar members with this suffix after the first dot: jpg takes 0.jpg, not 0.mask.jpg.",
            rich_help_panel="Input",
        ),
    ] = "",
    out: Annotated[
        str,
        typer.Option(
            "--out", "-o", metavar="FOLDER|URI", help="A folder, or a bucket such as s3://bucket/out, for the results."
        ),
    ] = "out",
    skip_done: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH|URI",
            help="Skip unchanged items that succeeded with the same weights and options in this earlier --out or "
            "--output-uri. Repeatable, and may be a quoted glob. If it is also --out, new results are merged into it.",
        ),
    ] = None,
    tenant: Annotated[str, typer.Option(help="Tenant whose quotas the job counts against.")] = "",
    priority: Annotated[
        int, typer.Option(min=-100, max=100, help="Jobs with a higher priority run first within a tenant.")
    ] = 0,
    deadline: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Fail the job if it has not finished by this time, such as 2027-01-31T18:00, or within "
            "a duration such as 2h.",
        ),
    ] = None,
    max_error_share: Annotated[
        float | None,
        typer.Option(min=0, max=1, help="Fail the job if more than this fraction of its results are errors."),
    ] = None,
    retries: Annotated[
        int | None,
        typer.Option(min=0, max=100, help="Maximum retries per item after a transient error."),
    ] = None,
    output_uri: Annotated[
        str | None,
        typer.Option(
            metavar="PATH|URI",
            help="Instead of --out, let the scheduler write the results to this bucket, or folder of its machine.",
        ),
    ] = None,
    output_format: Annotated[
        _OutputFormat,
        typer.Option(
            help="In a folder, parquet and coco are written beside results.jsonl. coco needs a single detection "
            "model. delta is a Delta Lake table that each run updates with what is new, changed or failed."
        ),
    ] = _OutputFormat.JSONL,
    prune: Annotated[
        bool, typer.Option("--prune", help="With --output-format delta, remove the rows of items that are gone.")
    ] = False,
    prune_all: Annotated[
        bool, typer.Option("--prune-all", help="Like --prune, for a --manifest that lists the whole table.")
    ] = False,
    annotate: Annotated[
        bool | None,
        typer.Option(
            "--annotate/--no-annotate",
            help="Draw the results on images and videos. By default, on images only, and not with --embed.",
        ),
    ] = None,
    annotate_limit: Annotated[
        int | None, typer.Option(min=0, help="Maximum number of annotated images. Default: no limit.")
    ] = None,
    one_recording: Annotated[
        bool,
        typer.Option(
            "--one-recording",
            help="Treat the videos as one recording, so that tracks and counts continue across files.",
            rich_help_panel="Video",
        ),
    ] = False,
    start_time: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="The time of the first frame. Implies --one-recording. Default: from file names or metadata.",
            rich_help_panel="Video",
        ),
    ] = "",
    since: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Analyze from a time, such as '2027-03-01 08:00', or a duration after the start, such as 90m.",
            rich_help_panel="Video",
        ),
    ] = "",
    until: Annotated[
        str,
        typer.Option(
            metavar="TIME", help="Analyze up to this time, or this duration after the start.", rich_help_panel="Video"
        ),
    ] = "",
    time_zone: Annotated[
        str,
        typer.Option(
            metavar="ZONE",
            help="The IANA time zone of these times and of those in file names. Default: this machine's.",
            rich_help_panel="Video",
        ),
    ] = "",
    detach: Annotated[bool, typer.Option("--detach", "-d", help="Queue the job, print its name and exit.")] = False,
    pool: Pool = "",
    address: Address = DEFAULT_ADDRESS,
    **options: Any,
) -> None:
    """Run models on files as a durable job, and write the results to a folder.

    The folder gets results.jsonl (one result per line, masks as COCO RLE),
    label maps, flows and annotated images. Every file is either processed or
    counted as skipped. Optical flow pairs each image with the next one in its
    folder, in natural order.

    Videos run as a job of their own, in segments on several workers, with one
    line per frame and model. If all models classify clips and no frame option
    is given, each video is one item. --manifest may name a video or a pattern
    such as 's3://bucket/*.mp4'. To treat a list or folder manifest as videos,
    pass a frame option such as --frame-step 1.

    A manifest may have millions of items; the total grows while the scheduler
    reads it. Paths for --manifest, its --skip-done and --output-uri are on the
    scheduler's machine and must be allowed there. [bold]zoofleet up[/] allows all of yours.

    Without --address or a running cluster, the command starts one for itself.
    The exit code is 1 if any item failed or the job ended early, and 130 after
    Ctrl-C, which leaves the job running on any other cluster.
    """
    from zoofleet import Manifest
    from zoofleet._cli.delta_output import in_turn, with_prune_scope
    from zoofleet._cli.inputs import are_clips, choose
    from zoofleet._cli.results.copies import can_write
    from zoofleet._cli.results.destination import Destination
    from zoofleet._cli.results.output import ResultWriter, closed_on_sigterm
    from zoofleet._client.skip_done import AnnotatedOutput, local_outputs
    from zoofleet._outputs.updates.merged_results import is_among

    if prune_all and not manifest:
        raise typer.BadParameter("--prune-all needs --manifest")
    if not manifest and (columns or image_column or member_suffix):
        raise typer.BadParameter("--column, --image-column and --member-suffix need --manifest")
    destination = Destination.of(context)
    folder = destination.folder
    recording = recording_of(start_time, since, until, time_zone, joined=one_recording)
    tasks = tasks_of(model_names(context, model, options), options)
    if not can_write(destination.copy, tasks):
        destination = replace(destination, copy=None)
    job_options: dict[str, Any] = {
        "tenant": tenant,
        "priority": priority,
        "output": destination.output,
        "deadline": deadline_at(deadline) if deadline else None,
        "max_error_share": max_error_share,
        "max_item_retries": retries,
        "skip_done": skip_done or (),
    }
    earlier = [path for each in skip_done or () for path in local_outputs(str(_local_path(each)))]
    outputs = [folder, *earlier, *([_local_path(output_uri)] if output_uri else [])]
    found = choose(paths or (), manifest, tasks, outputs, sampled=bool(recording or given_of(options, VIDEO_OPTIONS)))
    if found.manifest_has_videos and annotate:
        raise typer.BadParameter("--annotate is for videos on this machine")
    video_tasks = [replace(task, recording=recording) for task in in_videos(tasks, options)]
    if (since or until) and (destination.is_table or is_among(folder, earlier)):
        warn(
            "each video in the time range replaces all of its earlier results in the output, also those outside the "
            "range; to keep them, use another output"
        )
    if (prune or prune_all) and paths:
        job_options["output"] = with_prune_scope(job_options["output"], paths, found)

    def picture_of(item_id: str) -> Path | None:
        return Path(found.items[item_id][0]) if item_id in found.items else None

    def queue() -> list[Run]:
        if not manifest:
            return queue_jobs(client, found, tasks, video_tasks, job_options, detach=detach)
        uri = to_uri(manifest)
        result_folders = (to_uri(f"{folder}/"),) if uri.startswith("file:") or is_among(folder, earlier) else ()
        listed = Manifest(uri, result_folders, columns or (), image_column, member_suffix)
        with queueing_notice():
            return [Run(client.create_job(listed, video_tasks if found.manifest_has_videos else tasks, **job_options))]

    with connect(reach(context), pool=pool) as client:
        with ExitStack() as stack:
            writer = None
            if destination.is_written_here:  # locked first, so that a second run queues nothing
                by_default = annotate_limit is not None or not options["embed"]
                draws = (by_default if annotate is None else annotate) and not are_clips(tasks)
                if not draws or manifest:
                    warn_unused(context, "when no images are annotated", "annotate_limit")
                pictures, merges = picture_of if draws else None, is_among(folder, earlier)
                writer = ResultWriter(folder, pictures, found.items, merges=merges, picture_limit=annotate_limit)
                stack.enter_context(closed_on_sigterm(writer))
                if annotate and annotate_limit is None and draws and writer.file.merges and not manifest:
                    job_options["skip_done"] = [*job_options["skip_done"], AnnotatedOutput(folder)]
            try:
                runs = in_turn(client, queue) if destination.is_table and not detach else queue()
            except KeyboardInterrupt:
                stderr().print("\n[yellow]Upload interrupted.[/] A job that was not uploaded completely does not run.")
                raise typer.Exit(130) from None
            jobs = [run.job for run in runs]
            names = (job.name for job in jobs)
            with cancelled_on_interrupt(client, jobs) if is_temporary(context) else interruptible(*names):
                succeeded = [
                    _detach(run) if detach else _follow(client, run, writer, video_tasks, annotate=bool(annotate))
                    for run in runs
                ]
        if not detach and (all(succeeded) or destination.is_written_here):
            destination.finish(client, tasks, tenant)
    for line in found.skipped:
        (stderr() if detach else stdout()).print(escape(line), soft_wrap=True)
    raise typer.Exit(0 if all(succeeded) else 1)


def _local_path(text: str) -> Path:
    return Path(path_of(text)).expanduser()


def _detach(run: Run) -> bool:
    """Print a job's name, and return whether all of its items were queued."""
    stdout().print(run.job.name)
    stderr().print(f"Queued. Collect it with [bold]zoofleet jobs results {run.job.name} --follow --out DIR[/].")
    WaitNotices().show(run.job)
    print_failures(run.unsent)
    return not run.unsent


def _follow(
    client: Client, run: Run, writer: ResultWriter | None, tasks: Sequence[VideoTask], *, annotate: bool
) -> bool:
    """Follow a job to its end, and return whether everything succeeded. Without a writer, the job has an output."""
    from zoofleet._cli.results.collect import await_output, collect, collect_videos

    if writer is None:
        seconds = sum(run.videos.seconds.values()) * len(run.job.tasks) if run.videos else 0.0
        is_whole = await_output(client, run.job, run.unsent, seconds)
    elif run.job.of_videos:
        is_whole = collect_videos(client, run.job, writer.file, run.videos, run.unsent, annotate=annotate, tasks=tasks)
    else:
        is_whole = collect(client, run.job, writer, run.unsent)
    if run.manifest is not None:
        run.manifest.unlink(missing_ok=True)
    return is_whole
