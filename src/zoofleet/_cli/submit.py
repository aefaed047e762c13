"""`zoofleet submit`: a bulk job from files to results."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from glob import has_magic
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import unquote

import typer

from zoofleet._cli.connection import connect
from zoofleet._cli.console import Bar, counted, escape, print_error, progress, stderr, stdout, stopped, table
from zoofleet._cli.options import (
    Address,
    FramesPerSecond,
    FrameStep,
    KeyFrames,
    MaxDetections,
    Models,
    PrecisionOption,
    ScoreThreshold,
    TopK,
    Track,
    deadline_at,
    is_uri,
    to_uri,
)
from zoofleet._cli.tasks import in_videos, tasks_of
from zoofleet._wire.address import DEFAULT_ADDRESS

if TYPE_CHECKING:
    from zoofleet import Client, Item, Job, Manifest, Task, Videos, VideoTask
    from zoofleet._cli.output import ResultWriter

_SHOWN_ERRORS = 20
_LISTS = frozenset({".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".parquet", ".txt", ".gz"})
_TOTAL_SECONDS = 0.5
"""Seconds between two looks at how many results there will be, while a manifest is being read."""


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
            help="In place of files to send: a list of them (.csv, .jsonl, .parquet or text), a folder or a quoted "
            "glob, which the scheduler reads while the job runs.",
        ),
    ] = "",
    out: Annotated[Path, typer.Option("--out", "-o", help="The folder for results.jsonl and pictures.")] = Path("out"),
    top_k: TopK = None,
    score_threshold: ScoreThreshold = None,
    max_detections: MaxDetections = None,
    mask_encoding: Annotated[
        _MaskEncoding | None,
        typer.Option(help="How masks travel: coco-rle, the default, or png. Both are exact; the results are the same."),
    ] = None,
    flow_encoding: Annotated[
        _FlowEncoding | None,
        typer.Option(
            help="How optical flow travels: float16, the default; flo, exact and twice as large; kitti-png, 1/64 pixel."
        ),
    ] = None,
    precision: PrecisionOption = None,
    frame_step: FrameStep = 1,
    frames_per_second: FramesPerSecond = None,
    key_frames: KeyFrames = False,
    track: Track = False,
    tenant: Annotated[str, typer.Option(help="The name that quotas count the job under.")] = "",
    priority: Annotated[
        int, typer.Option(min=-100, max=100, help="The job runs before the tenant's jobs with a lower priority.")
    ] = 0,
    deadline: Annotated[
        str | None, typer.Option(metavar="TIME", help="When the job ends if it has not finished: 2027-01-31T18:00.")
    ] = None,
    max_error_share: Annotated[
        float | None,
        typer.Option(min=0, max=1, help="The share of the results that may be errors before the job ends as failed."),
    ] = None,
    retries: Annotated[
        int | None,
        typer.Option(
            min=0, max=100, help="How often an item runs again whose error may pass, such as a server that is away."
        ),
    ] = None,
    output_uri: Annotated[
        str | None,
        typer.Option(
            metavar="PATH|URI",
            help="The folder or bucket that the scheduler writes the results to, such as results or s3://bucket/out; "
            "nothing is written to --out then.",
        ),
    ] = None,
    output_format: Annotated[
        _OutputFormat, typer.Option(help="What the files at --output-uri are; coco is for a single model that detects.")
    ] = _OutputFormat.JSONL,
    annotate: Annotated[
        bool | None,
        typer.Option(
            "--annotate/--no-annotate",
            help="Draw the results on the pictures, or on videos. By default, on pictures only: videos take long.",
        ),
    ] = None,
    detach: Annotated[
        bool, typer.Option("--detach", "-d", help="Queue the job, print its name, and do not wait for it.")
    ] = False,
    address: Address = DEFAULT_ADDRESS,
) -> None:
    """Run models on files as one durable job, and write the results to a folder.

    The folder gets results.jsonl (a result on each line, masks as COCO run
    lengths), label maps, flows and annotated pictures. Optical flow runs on
    each file and the next one.

    Videos are cut into segments, which several workers analyse at once, and
    results.jsonl has the results of a frame on each line. Only where all models
    classify clips, and no frames are chosen, is a video an item as a whole.
    --manifest may name a video or a pattern such as 's3://bucket/*.mp4'; that a
    list is one of videos, --frame-step 1 says.

    With --manifest, the items may be millions; the count of results to come
    grows while the scheduler reads the list. Paths for --manifest and
    --output-uri are those of the scheduler's machine, whose operator allows
    them. [bold]zoofleet up[/] allows all that are yours.

    The exit code is 1 where some items failed or the job ended early, and 130
    after Ctrl-C, which leaves the job running.
    """
    from zoofleet import ClassifyClip, FlowEncoding, Manifest, MaskEncoding, Output, OutputFormat, Videos
    from zoofleet._cli.video_jobs import names_videos, videos_among

    if bool(paths) == bool(manifest):
        raise typer.BadParameter("name files, or a manifest by --manifest")
    _refuse_lists(paths or ())
    if manifest and not is_uri(manifest) and not (has_magic(manifest) or Path(manifest).expanduser().exists()):
        raise typer.BadParameter(f"--manifest {manifest!r} does not exist")
    tasks = tasks_of(
        model,
        precision,
        top_k=top_k,
        score_threshold=score_threshold,
        max_detections=max_detections,
        mask_encoding=MaskEncoding[mask_encoding.name] if mask_encoding else None,
        flow_encoding=FlowEncoding[flow_encoding.name] if flow_encoding else None,
    )
    terms: dict[str, Any] = {
        "deadline": deadline_at(deadline) if deadline else None,
        "max_error_share": max_error_share,
        "max_item_retries": retries,
    }
    options: dict[str, Any] = {
        "tenant": tenant,
        "priority": priority,
        "output": Output(to_uri(output_uri), OutputFormat[output_format.name]) if output_uri else None,
        **terms,
    }
    sources = map(context.get_parameter_source, ("frame_step", "frames_per_second", "key_frames", "track"))
    sampled = any(source is not None and source.name != "DEFAULT" for source in sources)
    files = videos_among(paths, tasks, sampled=sampled) if paths else []
    whole = all(isinstance(task, ClassifyClip) for task in tasks)
    if files or (manifest and (sampled or (names_videos(manifest) and not whole))):
        given = in_videos(tasks, frame_step, frames_per_second, key_frames=key_frames, track=track)
        videos = Videos(files) if files else Manifest(to_uri(manifest))
        raise typer.Exit(_submit_videos(address, videos, given, out, annotate=bool(annotate), detach=detach, **options))
    if sampled:
        raise typer.BadParameter("--frame-step, --frames-per-second, --key-frames and --track are for videos")
    upload = _Upload(paths, tasks) if paths else None
    failures = upload.failures if upload else []
    with connect(address) as client:
        try:
            if upload:
                job = _send(client, upload, tasks, **options)
            else:
                job = client.create_job(Manifest(to_uri(manifest)), tasks, **options)
        except KeyboardInterrupt:
            raise _stopped_sending() from None
        if detach:
            _print_queued(job)
            raise typer.Exit(1 if failures else 0)
        if output_uri:
            raise typer.Exit(await_output(client, job, failures))
        is_whole = collect(client, job, out, upload.picture_of if upload and annotate is not False else None, failures)
    raise typer.Exit(0 if is_whole else 1)


def _submit_videos(
    address: str,
    videos: Videos | Manifest,
    tasks: list[VideoTask],
    out: Path,
    *,
    annotate: bool,
    detach: bool,
    **options: Any,
) -> int:
    """Run a job of videos, and return the exit code."""
    from zoofleet import Manifest
    from zoofleet._cli.video_jobs import collect_videos

    local = None if isinstance(videos, Manifest) else videos
    if annotate and local is None:
        raise typer.BadParameter("--annotate is for videos on this machine")
    with connect(address) as client:
        try:
            with progress() as bars:
                bar = Bar(bars, "Sending", len(local.paths), "videos") if local else None
                job = client.create_job(videos, tasks, **options)
                if bar is not None and local is not None:
                    bar.show(len(local.paths))
        except KeyboardInterrupt:
            raise _stopped_sending() from None
        if detach:
            _print_queued(job)
            return 0
        if options["output"] is not None:
            return await_output(client, job, (), sum(local.seconds.values()) * len(tasks) if local else 0.0)
        return 0 if collect_videos(client, job, out, local, annotate=annotate) else 1


def _stopped_sending() -> typer.Exit:
    stderr().print("\n[yellow]Stopped while sending:[/] a job that has not arrived in full is not run.")
    return typer.Exit(130)


def _print_queued(job: Job) -> None:
    stdout().print(job.name)
    stderr().print(f"Queued. Collect it with [bold]zoofleet jobs results {job.name} --follow --out DIR[/].")


def _refuse_lists(paths: Iterable[str]) -> None:
    """Raise BadParameter where what is named to be sent is for `--manifest`."""
    for path in paths:
        if is_uri(path) or Path(path).suffix.lower() in _LISTS:
            raise typer.BadParameter(f"{path!r} is no file to send; if the items are there, say --manifest {path}")


def _send(client: Client, upload: _Upload, tasks: list[Task], **options: Any) -> Job:
    with progress() as bars:
        upload.bar = Bar(bars, "Sending", len(upload.items), "items")
        job = client.create_job(upload, tasks, **options)
        upload.bar.show(job.item_count, total=job.item_count)
    return job


class _Upload:
    """The items of a job. Files that cannot be read are left out and noted when their turn comes.

    It can be iterated again, so that the client may send the job again.

    Args:
        paths: files, folders and globs.
        tasks: the job's tasks.

    Attributes:
        items: the files of each item: one, or two for optical flow.
        failures: id and error of each item that was left out.
        bar: shows how many items have been sent. None to show nothing.

    Raises:
        BadParameter: the models need different media, or there are too few files for them.
        MediaNotFoundError: a path is not there.
        InvalidMediaError: a folder or glob holds no files of the right kind.
    """

    def __init__(self, paths: Iterable[str], tasks: list[Task]) -> None:
        from zoofleet import ClassifyClip, EstimateFlow
        from zoofleet._client.items import item_ids
        from zoofleet._media.sources import IMAGE_SUFFIXES, VIDEO_SUFFIXES, expand

        clips = [isinstance(task, ClassifyClip) for task in tasks]
        flows = [isinstance(task, EstimateFlow) for task in tasks]
        if any(clips) != all(clips) or any(flows) != all(flows):
            raise typer.BadParameter("images, clips and pairs of images (optical flow) need a job each")
        files = expand(paths, VIDEO_SUFFIXES if all(clips) else IMAGE_SUFFIXES)
        if all(flows) and len(files) < 2:
            raise typer.BadParameter("optical flow needs two images or more")
        self._paths = item_ids(files[:-1] if all(flows) else files)
        self.items = list(pairwise(files)) if all(flows) else [(path,) for path in files]
        self._images = not all(clips)
        self.failures: list[tuple[str, str]] = []
        self.bar: Bar | None = None

    def __iter__(self) -> Iterator[Item]:
        from zoofleet import Item
        from zoofleet._media.sources import unreadable

        self.failures.clear()
        for count, (item_id, media) in enumerate(zip(self._paths, self.items, strict=True)):
            reason = next((f"cannot read {path}: {why}" for path in media if (why := unreadable(path))), None)
            if reason is not None:
                self.failures.append((item_id, reason))
            else:
                yield Item(media if len(media) == 2 else media[0], item_id)
            if self.bar is not None:
                self.bar.show(count + 1, errors=len(self.failures))

    def picture_of(self, item_id: str) -> Path | None:
        """Return the path of an item's picture. None where the job has clips."""
        return self._paths.get(item_id) if self._images else None


def collect(
    client: Client,
    job: Job,
    out: Path,
    picture_of: Callable[[str], Path | None] | None,
    local_failures: Iterable[tuple[str, str]] = (),
    *,
    follow: bool = True,
) -> bool:
    """Write a job's results as they come, and print a summary.

    Args:
        client: a client of the scheduler.
        job: the job.
        out: the folder for the results.
        picture_of: returns the path of an item's picture, or None where there is none to annotate. None to annotate
            nothing.
        local_failures: id and error of each item that was not sent.
        follow: wait for further results until the job has finished.

    Returns:
        Whether no item has failed, and the job has not ended early.
    """
    from zoofleet._cli.output import ResultWriter

    writer = ResultWriter(out, picture_of)
    failures = list(local_failures)
    started = time.monotonic()
    count = 0
    try:
        with progress() as bars:
            bar = Bar(bars, "Results", job.result_count or None, "results")
            asked = started
            for result in client.read_results(job.name, follow=follow):
                writer.write(result)
                count += 1
                if job.expanding and time.monotonic() - asked > _TOTAL_SECONDS:
                    job = client.get_job(job.name)
                    asked = time.monotonic()
                if result.error is not None:
                    failures.append((result.item_id, str(result.error)))
                bar.show(count, total=max(count, job.result_count), errors=len(failures))
    except KeyboardInterrupt:
        raise stopped(job.name) from None
    finally:
        writer.close()
    job = client.get_job(job.name)
    _report(job, writer, failures, count, time.monotonic() - started)
    return not failures and job.state.name not in ("FAILED", "CANCELLED")


def await_output(client: Client, job: Job, local_failures: Sequence[tuple[str, str]], seconds: float = 0.0) -> int:
    """Show a job's progress until its output is written or given up, and return the exit code.

    Args:
        client: a client of the scheduler.
        job: a job with an output.
        local_failures: id and error of each item that was not sent.
        seconds: of a job of videos, how many it analyses, for all tasks together; 0 where that is unknown.
    """
    noun = _noun(job)
    try:
        with progress() as bars:
            bar = Bar(bars, "Results", None, "s of video" if seconds else f"{noun}s")
            for job in client.watch_job(job.name):  # noqa: B020 - its next state
                done, total = job.committed_count, job.result_count
                if seconds:  # segments are about as long as each other
                    done, total = round(seconds * done / max(total, 1)), round(seconds)
                bar.show(done, total=total, errors=job.error_count)
        job = client.wait_output(job.name)
    except KeyboardInterrupt:
        raise stopped(job.name) from None
    _list(local_failures, "")
    stdout().print(
        f"{escape(job.name)} {job.state.name.lower()}: {counted(job.committed_count, noun)}, "
        f"{counted(job.error_count, 'error')}",
        soft_wrap=True,
    )
    print_error(job)
    print_output(job)
    is_written = job.output is not None and job.output.error is None
    is_whole = job.state.name == "SUCCEEDED" and not job.error_count and not local_failures
    return 0 if is_written and is_whole else 1


def _noun(job: Job) -> str:
    """Return what a job's results are called: those of the frames of a segment are one to the scheduler."""
    return "segment" if job.of_videos else "result"


def print_output(job: Job) -> None:
    """Print how far a job's output is, where it has one."""
    output = job.output
    if output is None:
        return
    state = "given up" if output.end_time and output.error else "complete" if output.end_time else "being written"
    stdout().print(
        f"output {state}: {counted(output.written_count, _noun(job))} in {counted(output.part_count, 'part')} → "
        f"{escape(unquote(output.uri.removeprefix('file://')) if output.uri.startswith('file:') else output.uri)}",
        soft_wrap=True,
    )
    if output.error is not None:
        stdout().print(f"[red]{escape(str(output.error))}[/]", soft_wrap=True)


def _list(failures: Sequence[tuple[str, str]], rest: str) -> None:
    """List items that failed.

    Args:
        failures: the id and the error of each.
        rest: where those are that are too many to be listed.
    """
    if failures:
        listing = table("item", "error")
        reasons = list(dict.fromkeys(failures))  # an item fails alike in most of a job's tasks
        for item, message in reasons[:_SHOWN_ERRORS]:
            listing.add_row(escape(item), f"[red]{escape(message)}[/]")
        stderr().print(listing)
        if len(reasons) > _SHOWN_ERRORS:
            stderr().print(f"… and {len(reasons) - _SHOWN_ERRORS} more{rest}")


def _report(job: Job, writer: ResultWriter, failures: list[tuple[str, str]], count: int, seconds: float) -> None:
    _list(failures, f" in {escape(str(writer.path))}")
    stdout().print(
        f"{escape(job.name)} {job.state.name.lower()}: {counted(count, 'result')} in {seconds:.1f} s "
        f"({count / max(seconds, 1e-9):.1f}/s), {len(failures)} failed → {escape(str(writer.path))}"
        + (f", {counted(writer.picture_count, 'picture')}" if writer.picture_count else ""),
        soft_wrap=True,
    )
    print_error(job)
