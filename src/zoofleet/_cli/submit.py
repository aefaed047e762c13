"""`zoofleet submit`: a bulk job from files to results."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from enum import Enum
from glob import has_magic
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final
from urllib.parse import unquote

import typer

from zoofleet._cli.connection import connect
from zoofleet._cli.console import counted, escape, stderr, stdout
from zoofleet._cli.options import (
    Address,
    Categories,
    CropMargin,
    CropModel,
    Embed,
    FramesPerSecond,
    FrameStep,
    KeyFrames,
    Lines,
    MaxDetections,
    Models,
    Normalize,
    Pool,
    PrecisionOption,
    ScoreThreshold,
    TileOverlap,
    TileSize,
    TopK,
    Track,
    Zones,
    deadline_at,
    is_uri,
    to_uri,
)
from zoofleet._cli.queueing import Run, queue_jobs
from zoofleet._cli.reports import WaitNotices, interruptible, print_failures
from zoofleet._cli.tasks import in_videos, regions_of, tasks_of
from zoofleet._wire.address import DEFAULT_ADDRESS

if TYPE_CHECKING:
    from zoofleet import Client, Line, Zone
    from zoofleet._cli.results.output import ResultWriter

_LISTS: Final = frozenset({".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".parquet", ".txt", ".gz", ".tar", ".tgz"})


class _FlowEncoding(Enum):
    """The members of `FlowEncoding` by name, which help must not load."""

    FLOAT16 = "float16"
    FLO = "flo"
    KITTI_PNG = "kitti-png"


class _MaskEncoding(Enum):
    """The members of `MaskEncoding` by name."""

    COCO_RLE = "coco-rle"
    PNG = "png"


class _OutputFormat(Enum):
    """The members of `OutputFormat` by name."""

    JSONL = "jsonl"
    PARQUET = "parquet"
    COCO = "coco"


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
    out: Annotated[Path, typer.Option("--out", "-o", help="Folder for results.jsonl and images.")] = Path("out"),
    skip_done: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH|URI",
            help="Skip unchanged items that succeeded with the same weights and options in this earlier --out or "
            "--output-uri. Repeatable. If it is also --out, new results are merged into it.",
        ),
    ] = None,
    top_k: TopK = None,
    embed: Embed = None,
    normalize: Normalize = None,
    score_threshold: ScoreThreshold = None,
    max_detections: MaxDetections = None,
    categories: Categories = None,
    tile_size: TileSize = None,
    tile_overlap: TileOverlap = None,
    crop_model: CropModel = None,
    crop_margin: CropMargin = None,
    mask_encoding: Annotated[
        _MaskEncoding | None,
        typer.Option(help="Wire format of masks: coco-rle (default) or png. Both are lossless."),
    ] = None,
    flow_encoding: Annotated[
        _FlowEncoding | None,
        typer.Option(
            help="Wire format of optical flow: float16 (default), flo (exact, twice the size) or kitti-png (1/64 px)."
        ),
    ] = None,
    precision: PrecisionOption = None,
    frame_step: FrameStep = 1,
    frames_per_second: FramesPerSecond = None,
    key_frames: KeyFrames = False,
    track: Track = False,
    lines: Lines = None,
    zones: Zones = None,
    tenant: Annotated[str, typer.Option(help="Tenant whose quotas the job counts against.")] = "",
    priority: Annotated[
        int, typer.Option(min=-100, max=100, help="Jobs with a higher priority run first within a tenant.")
    ] = 0,
    deadline: Annotated[
        str | None, typer.Option(metavar="TIME", help="Fail the job if it has not finished by then: 2027-01-31T18:00.")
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
            help="Let the scheduler write the results to this folder or bucket, such as s3://bucket/out, instead of "
            "writing them to --out.",
        ),
    ] = None,
    output_format: Annotated[
        _OutputFormat, typer.Option(help="File format at --output-uri; coco needs a single detection model.")
    ] = _OutputFormat.JSONL,
    annotate: Annotated[
        bool | None,
        typer.Option(
            "--annotate/--no-annotate",
            help="Draw the results on images and videos. By default, on images only, and not with --embed.",
        ),
    ] = None,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="Queue the job, print its name and exit.")] = False,
    pool: Pool = "",
    address: Address = DEFAULT_ADDRESS,
) -> None:
    """Run models on files as a durable job, and write the results to a folder.

    The folder gets results.jsonl (one result per line, masks as COCO RLE),
    label maps, flows and annotated images. Every file is either processed or
    counted as skipped. Optical flow pairs each image with the next one in its
    folder, in natural order.

    Videos run as a job of their own, in segments on several workers, with one
    line per frame. If all models classify clips and no frame option is given,
    each video is one item. --manifest may name a video or a pattern such as
    's3://bucket/*.mp4'. To treat a list or folder manifest as videos, pass a
    frame option such as --frame-step 1.

    A manifest may have millions of items; the total grows while the scheduler
    reads it. Paths for --manifest, its --skip-done and --output-uri are on the
    scheduler's machine and must be allowed there. [bold]zoofleet up[/] allows all of yours.

    The exit code is 1 if any item failed or the job ended early, and 130 after
    Ctrl-C, which leaves the job running.
    """
    from zoofleet import ClassifyClip, FlowEncoding, Manifest, MaskEncoding, Output, OutputFormat
    from zoofleet._cli.inputs import Selection, select
    from zoofleet._cli.results.merged_results import open_merged
    from zoofleet._cli.results.output import ResultWriter
    from zoofleet._cli.results.video_jobs import names_videos

    if bool(paths) == bool(manifest):
        raise typer.BadParameter("pass either files or --manifest")
    _refuse_lists(paths or ())
    if manifest and not is_uri(manifest) and not (has_magic(manifest) or Path(manifest).expanduser().exists()):
        raise typer.BadParameter(f"--manifest {manifest!r} does not exist")
    tasks = tasks_of(
        model,
        precision,
        top_k=top_k,
        embed=embed,
        normalize=normalize,
        score_threshold=score_threshold,
        max_detections=max_detections,
        categories=categories,
        tile_size=tile_size,
        tile_overlap=tile_overlap,
        crop_model=crop_model,
        crop_margin=crop_margin,
        mask_encoding=MaskEncoding[mask_encoding.name] if mask_encoding else None,
        flow_encoding=FlowEncoding[flow_encoding.name] if flow_encoding else None,
    )
    options: dict[str, Any] = {
        "tenant": tenant,
        "priority": priority,
        "output": Output(to_uri(output_uri), OutputFormat[output_format.name]) if output_uri else None,
        "deadline": deadline_at(deadline) if deadline else None,
        "max_error_share": max_error_share,
        "max_item_retries": retries,
        "skip_done": skip_done or (),
    }
    sources = map(
        context.get_parameter_source, ("frame_step", "frames_per_second", "key_frames", "track", "lines", "zones")
    )
    sampled = any(source is not None and source.name != "DEFAULT" for source in sources)
    as_clips = all(isinstance(task, ClassifyClip) for task in tasks)
    earlier = [_local_path(each) for each in skip_done or ()]
    outputs = [out, *earlier, *([_local_path(output_uri)] if output_uri else [])]
    found = select(paths, tasks, outputs, sampled=sampled) if paths else Selection({}, [], [], [])
    if found.items and found.videos and find_spec("av") is None:
        note = f"skipped {counted(len(found.videos), 'video')}: they need PyAV; run pip install '.[video]' in a clone"
        found = replace(found, videos=[], skipped=[note, *found.skipped])
    of_videos = bool(found.videos) or (bool(manifest) and (sampled or (names_videos(manifest) and not as_clips)))
    if manifest and of_videos and annotate:
        raise typer.BadParameter("--annotate is for videos on this machine")
    video_tasks = in_videos(
        tasks, frame_step, frames_per_second, key_frames=key_frames, track=track, lines=lines, zones=zones
    )

    def picture_of(item_id: str) -> Path | None:
        return Path(found.items[item_id][0]) if item_id in found.items else None

    with connect(address, pool=pool) as client, ExitStack() as stack:
        writer = None
        if not detach and not output_uri:  # locked first, so that a second run queues nothing
            draws = (not embed if annotate is None else annotate) and not as_clips
            merged = open_merged(out, earlier)
            writer = stack.enter_context(closing(ResultWriter(out, picture_of if draws else None, found.items, merged)))
        try:
            if manifest:
                uri = to_uri(manifest)
                listed = Manifest(uri, (to_uri(f"{out}/"),) if uri.startswith("file:") else ())
                runs = [Run(client.create_job(listed, video_tasks if of_videos else tasks, **options))]
            else:
                runs = queue_jobs(client, found, tasks, video_tasks, options, detach=detach)
        except KeyboardInterrupt:
            stderr().print("\n[yellow]Upload interrupted.[/] A job that was not uploaded completely does not run.")
            raise typer.Exit(130) from None
        with interruptible(*(run.job.name for run in runs)):
            succeeded = [
                _detach(run)
                if detach
                else _follow(client, run, writer, regions_of(video_tasks), annotate=bool(annotate))
                for run in runs
            ]
    for line in found.skipped:
        (stderr() if detach else stdout()).print(escape(line), soft_wrap=True)
    raise typer.Exit(0 if all(succeeded) else 1)


def _local_path(text: str) -> Path:
    return Path(unquote(text.removeprefix("file://")) if text.startswith("file://") else text).expanduser()


def _refuse_lists(paths: Sequence[str]) -> None:
    """Raise BadParameter if the paths are meant for `--manifest`. Lists among other files are just sidecars."""
    only_lists = all(Path(path).suffix.lower() in _LISTS and not Path(path).is_dir() for path in paths)
    for path in paths:
        if only_lists or is_uri(path):
            raise typer.BadParameter(
                f"{path!r} is not a local image or video; to read items from it, use --manifest {path}"
            )


def _detach(run: Run) -> bool:
    """Print a job's name, and return whether all of its items were queued."""
    stdout().print(run.job.name)
    stderr().print(f"Queued. Collect it with [bold]zoofleet jobs results {run.job.name} --follow --out DIR[/].")
    WaitNotices().show(run.job)
    print_failures(run.unsent)
    return not run.unsent


def _follow(
    client: Client, run: Run, writer: ResultWriter | None, regions: Sequence[Line | Zone], *, annotate: bool
) -> bool:
    """Follow a job to its end, and return whether everything succeeded. Without a writer, the job has an output."""
    from zoofleet._cli.results.collect import await_output, collect, collect_videos

    if writer is None:
        seconds = sum(run.videos.seconds.values()) * len(run.job.tasks) if run.videos else 0.0
        is_whole = await_output(client, run.job, run.unsent, seconds)
    elif run.job.of_videos:
        is_whole = collect_videos(
            client, run.job, writer.file, run.videos, run.unsent, annotate=annotate, regions=regions
        )
    else:
        is_whole = collect(client, run.job, writer, run.unsent)
    if run.manifest is not None:
        run.manifest.unlink(missing_ok=True)
    return is_whole
