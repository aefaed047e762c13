"""`zoofleet submit`: a bulk job from files to results."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer

from zoofleet._cli.connection import connect, reach, start_early, temporary_of
from zoofleet._cli.devices import reporting_devices
from zoofleet._cli.model_arguments import model_names
from zoofleet._cli.options import Address, Format, Models, Pool, deadline_at, warn_unused
from zoofleet._cli.results.video_jobs import recording_of
from zoofleet._cli.signals import interrupted_by_signals
from zoofleet._cli.tasks import given_of, in_videos, print_threshold, takes_task_options, tasks_of
from zoofleet._portable import path_of
from zoofleet._terminal.console import escape, stderr, stdout, warn
from zoofleet._wire.address import DEFAULT_ADDRESS
from zoofleet._wire.locations import to_uri
from zoofleet._wire.task_options import TASK_OPTIONS, VIDEO_OPTIONS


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
        Format,
        typer.Option(
            help="In a folder, csv, parquet and coco are written beside results.jsonl. csv has a row per class or "
            "object, and needs a local folder. coco needs a single detection model. delta is a Delta Lake table that "
            "each run updates with what is new, changed or failed."
        ),
    ] = Format.JSONL,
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
    layout: Annotated[
        str,
        typer.Option(
            metavar="PATTERN",
            help="Where the videos' paths have their time and camera, such as '%Y-%m-%d/%H/{camera}/%M.%S'. "
            "Implies --one-recording.",
            rich_help_panel="Video",
        ),
    ] = "",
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
    """Run models on files, and write the results to a folder.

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
    Ctrl-C, which leaves the job running on any other cluster. To resume an
    interrupted run into a local folder or a Delta table, repeat the command.
    """
    context.with_resource(interrupted_by_signals())  # before a temporary cluster, so that it outlasts that
    start_early(context)
    from zoofleet import Manifest
    from zoofleet._cli.delta_output import with_prune_scope
    from zoofleet._cli.inputs import are_clips, choose
    from zoofleet._cli.output_models import named_for_output
    from zoofleet._cli.results.copies import can_write
    from zoofleet._cli.results.destination import Destination
    from zoofleet._cli.running import run_submission
    from zoofleet._cli.submission import JobOptions, Submission
    from zoofleet._client.skip_done import AnnotatedOutput, local_outputs
    from zoofleet._outputs.updates.merged_results import is_among

    if prune_all and not manifest:
        raise typer.BadParameter("--prune-all needs --manifest")
    if not manifest and (columns or image_column or member_suffix):
        raise typer.BadParameter("--column, --image-column and --member-suffix need --manifest")
    destination = Destination.of(context)
    folder = destination.folder
    recording = recording_of(start_time, since, until, time_zone, layout, joined=one_recording)
    tasks = tasks_of(model_names(context, model, options), options)
    if not can_write(destination.copy, tasks):
        destination = replace(destination, copy=None)
    ends_at = deadline_at(deadline) if deadline else None
    earlier = [path for each in skip_done or () for path in local_outputs(str(_local_path(each)))]
    merges = is_among(folder, earlier)
    tasks = named_for_output(context, tasks, destination, merges=merges)
    outputs = [folder, *earlier, *([_local_path(output_uri)] if output_uri else [])]
    found = choose(paths or (), manifest, tasks, outputs, sampled=bool(recording or given_of(options, VIDEO_OPTIONS)))
    if found.manifest_has_videos and annotate:
        raise typer.BadParameter("--annotate is for videos on this machine")
    video_tasks = tuple(replace(task, recording=recording) for task in in_videos(tasks, options))
    if (since or until) and merges and not destination.is_table:
        warn(
            "each video in the time range replaces all of its earlier results in the output, also those outside the "
            "range; to keep them, use --output-format delta"
        )
    output = destination.output
    if output is not None and (prune or prune_all) and paths:
        output = with_prune_scope(output, paths, found)

    by_default = annotate_limit is not None or not options["embed"]
    draws = (by_default if annotate is None else annotate) and not are_clips(tasks)
    done: list[str | AnnotatedOutput] = [*(skip_done or ())]
    if destination.is_written_here:
        if not draws:
            warn_unused(context, "when no images are annotated", "annotate_limit")
        elif annotate and annotate_limit is None and merges and not manifest:
            done.append(AnnotatedOutput(folder))

    submission = Submission(
        files=found,
        manifest=Manifest(to_uri(manifest), (), columns or (), image_column, member_suffix) if manifest else None,
        tasks=tuple(tasks),
        video_tasks=video_tasks,
        options=JobOptions(
            tenant=tenant,
            priority=priority,
            output=output,
            deadline=ends_at,
            max_error_share=max_error_share,
            max_item_retries=retries,
            skip_done=tuple(done),
        ),
        destination=destination,
        merges=merges,
        annotates_images=draws,
        annotates_videos=bool(annotate),
        annotate_limit=annotate_limit,
        detach=detach,
    )
    with connect(reach(context), pool=pool) as client, reporting_devices(context, tasks):
        print_threshold(video_tasks)
        succeeded = run_submission(client, submission, temporary_of(context))
    for line in found.skipped:
        (stderr() if detach else stdout()).print(escape(line), soft_wrap=True)
    raise typer.Exit(0 if succeeded else 1)


def _local_path(text: str) -> Path:
    return Path(path_of(text)).expanduser()
