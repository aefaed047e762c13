"""`zoofleet video`: models on the frames of a video, which is decoded once for all of them."""

from __future__ import annotations

import json
import math
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import urlsplit

import typer

from zoofleet._catalog import ModelName
from zoofleet._cli.annotated_video import AnnotatedVideo
from zoofleet._cli.connection import connect
from zoofleet._cli.console import Bar, escape, progress, stdout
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
)
from zoofleet._cli.tasks import in_videos, tasks_of
from zoofleet._wire.address import DEFAULT_ADDRESS

if TYPE_CHECKING:
    from zoofleet import FrameResults, VideoInfo, VideoTask
    from zoofleet._client.video_analysis import VideoSource


def video(
    source: Annotated[
        str,
        typer.Argument(
            metavar="FILE",
            help="The video; [bold]-[/] for standard input. A URI is read by the worker, where the operator allows it; "
            "that of a camera is [bold]rtsp://HOST/PATH[/].",
        ),
    ],
    model: Models,
    out: Annotated[
        Path, typer.Option("--out", "-o", help="The folder for the results and the annotated video.")
    ] = Path("out"),
    frame_step: FrameStep = 1,
    frames_per_second: FramesPerSecond = None,
    key_frames: KeyFrames = False,
    track: Track = False,
    max_frames: Annotated[int, typer.Option(min=0, help="Stop after N analysed frames. 0 for all.", metavar="N")] = 0,
    live: Annotated[
        bool,
        typer.Option(
            "--live", help="Do not wait for the models: leave out frames that they cannot follow. Always so of cameras."
        ),
    ] = False,
    max_delay: Annotated[
        float,
        typer.Option(min=0.05, max=60, help="How late results may be of what is live, in seconds.", metavar="SECONDS"),
    ] = 1.0,
    precision: PrecisionOption = None,
    top_k: TopK = None,
    score_threshold: ScoreThreshold = None,
    max_detections: MaxDetections = None,
    annotate: Annotated[
        bool, typer.Option(help="Write a video of the frames beside the results, where FILE is a file.")
    ] = True,
    address: Address = DEFAULT_ADDRESS,
) -> None:
    """Run models on the frames of a video, and write the results to a folder.

    The folder gets NAME.jsonl (the results of a frame on each line, label maps
    and flows in short) and NAME.mp4, which shows the original beside a panel
    for each model. Of what is live, each line says how late it was, and how
    many frames were dropped before it.
    """
    video, name = _opened(source)
    live = live or source.startswith(("rtsp://", "rtsps://"))
    tasks = in_videos(
        tasks_of(model, precision, top_k=top_k, score_threshold=score_threshold, max_detections=max_detections),
        frame_step,
        frames_per_second,
        key_frames=key_frames,
        track=track,
    )
    out.mkdir(parents=True, exist_ok=True)
    lines, picture = out / f"{name}.jsonl", out / f"{name}.mp4"
    file = video if annotate and not live and isinstance(video, Path) else None
    if file is not None and picture.exists() and picture.samefile(file):
        raise typer.BadParameter(f"--out {out} would overwrite {file}")
    names = [ModelName.parse(name) for name in model]
    with ExitStack() as stack:
        client = stack.enter_context(connect(address))
        panels = stack.enter_context(closing(AnnotatedVideo(file, picture, names))) if file else None
        records = stack.enter_context(lines.open("w", encoding="utf-8"))
        bar = Bar(stack.enter_context(progress()), "Analysed", None, "s of video")
        duration = _duration(video) if isinstance(video, Path) else 0.0
        analysis = client.analyze_video(video, tasks, max_frames=max_frames, live=live, max_delay=max_delay)
        reached = 0.0
        for frame in analysis:
            if panels is not None:
                panels.add(frame)
            json.dump(record_of_frame(frame), records, ensure_ascii=False, separators=(",", ":"))
            records.write("\n")
            if live:
                records.flush()
            reached = frame.pts
            total = _seconds_to_come(analysis.info, duration, tasks[0], max_frames) if analysis.info else 0.0
            bar.show(round(reached), total=round(max(total, reached)) if total and not live else None)
        bar.show(round(reached), total=round(reached))
    if analysis.summary is not None:
        frames = f"{analysis.summary.analyzed_frame_count} of {analysis.summary.decoded_frame_count} frames"
        dropped = f", {analysis.summary.dropped_frame_count} dropped" if live else ""
        stdout().print(escape(f"{name}: {frames}{dropped} → {lines}" + (f", {picture}" if file else "")))


def _opened(source: str) -> tuple[VideoSource, str]:
    """Return what the command's argument stands for, and the name that its results get."""
    from zoofleet import Uri

    if source == "-":
        return sys.stdin.buffer, "video"
    if "://" in source:
        parts = urlsplit(source)
        return Uri(source), Path(parts.path).stem or parts.hostname or "video"
    if not Path(source).exists():
        raise typer.BadParameter(f"{source!r} does not exist", param_hint="FILE")
    return Path(source), Path(source).stem


def _duration(file: Path) -> float:
    """Return how many seconds a video has, as its container says. 0 where it does not, or PyAV is not installed."""
    try:
        import av

        with av.open(str(file), metadata_errors="replace") as container:
            return (container.duration or 0) / av.time_base
    except (ImportError, OSError, ValueError):
        return 0.0


def _seconds_to_come(info: VideoInfo, duration: float, task: VideoTask, max_frames: int) -> float:
    """Return how many seconds of a video will be analysed. 0 where that is unknown."""
    if not duration and info.frame_rate:
        duration = info.frame_count / info.frame_rate
    if max_frames and task.frames_per_second:
        return min(duration or math.inf, max_frames / task.frames_per_second)
    if max_frames and info.frame_rate and not task.key_frames:
        return min(duration or math.inf, max_frames * task.frame_step / info.frame_rate)
    return duration


def record_of_frame(frame: FrameResults) -> dict[str, Any]:
    """Return the results of a frame as JSON has them, label maps and flows in short."""
    from zoofleet._values.records import record_of

    results = [record_of(result) for result in frame.results]
    for record in results:
        del record["item"]
    record = {"frame": frame.frame_index, "pts": round(frame.pts, 6), "results": results}
    if frame.latency is not None:
        record |= {"latency": round(frame.latency, 3), "dropped": frame.dropped_frame_count}
    return record
