"""Jobs of long videos on the command line: which files they are for, and their results frame by frame."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from zoofleet._catalog import ModelName
from zoofleet._cli.console import Bar, counted, print_error, printable, progress, stdout, stopped
from zoofleet._cli.options import is_uri

if TYPE_CHECKING:
    from zoofleet import Client, FrameResults, Job, Task, Videos
    from zoofleet._cli.annotated_video import AnnotatedVideo

_TOTAL_SECONDS = 0.5
"""Seconds between two looks at how much there will be, where only the scheduler knows."""


def videos_among(paths: Iterable[str], tasks: Iterable[Task], *, sampled: bool) -> list[Path]:
    """Return the files that paths name where they are a job of videos, and none where they are items each.

    Args:
        paths: files, folders and globs.
        tasks: the job's tasks. Where all classify clips, a file is an item as a whole.
        sampled: whether the user has said which frames to take, so that files are not items as a whole.

    Raises:
        MediaNotFoundError: a path is not there.
        InvalidMediaError: a folder or glob holds neither pictures nor videos.
    """
    from zoofleet import ClassifyClip
    from zoofleet._media.sources import IMAGE_SUFFIXES, VIDEO_SUFFIXES, expand

    if sampled:
        return expand(paths, VIDEO_SUFFIXES)
    if all(isinstance(task, ClassifyClip) for task in tasks):
        return []
    files = expand(paths, IMAGE_SUFFIXES | VIDEO_SUFFIXES)
    return files if all(path.suffix.lower() in VIDEO_SUFFIXES for path in files) else []


def write_record(frame: FrameResults, file: TextIO) -> None:
    """Write the results of a frame of a job of videos as a line of JSON, label maps and flows in short."""
    from zoofleet._cli.video import record_of_frame

    json.dump({"video": frame.video} | record_of_frame(frame), file, ensure_ascii=False, separators=(",", ":"))
    file.write("\n")


def names_videos(manifest: str) -> bool:
    """Say whether a manifest is a video, or a pattern of videos, rather than a list, which may be of anything."""
    from zoofleet._media.sources import VIDEO_SUFFIXES

    return Path(manifest.partition("?")[0] if is_uri(manifest) else manifest).suffix.lower() in VIDEO_SUFFIXES


class _Pictures:
    """Writes an annotated video for each video and model, as the results come.

    Args:
        folder: the folder for them.
        last_frames: the last frame that there will be of each video, by its name. Others get no annotated video.
    """

    def __init__(self, folder: Path, last_frames: Mapping[str, int]) -> None:
        self._folder = folder
        self._last_frames = last_frames
        self._open: dict[tuple[str, str], AnnotatedVideo] = {}
        self._done: set[tuple[str, str]] = set()
        self._names: set[str] = set()

    def add(self, frame: FrameResults) -> None:
        """Take the next frame of a video."""
        from zoofleet._cli.annotated_video import AnnotatedVideo
        from zoofleet._cli.output import unused_name
        from zoofleet._values.records import harmless_name

        if frame.video not in self._last_frames:
            return
        for result in frame.results:
            key = (frame.video, result.model)
            if key in self._done:
                continue  # what is wrong with the video after its last frame
            if key not in self._open:
                self._folder.mkdir(exist_ok=True)
                base = f"{harmless_name(Path(frame.video).name)}-{result.model.partition('@')[0]}"
                target = self._folder / f"{unused_name(base, self._names)}.mp4"
                self._open[key] = AnnotatedVideo(Path(frame.video), target, [ModelName.parse(result.model)])
            self._open[key].add(frame)
            if frame.frame_index >= self._last_frames[frame.video]:
                self._open.pop(key).close()
                self._done.add(key)

    def close(self) -> None:
        """Finish the videos whose last frames did not come."""
        while self._open:
            self._open.popitem()[1].close()


def collect_videos(
    client: Client, job: Job, out: Path, videos: Videos | None = None, *, annotate: bool = False, follow: bool = True
) -> bool:
    """Write the results of a job of videos as they come, and print a summary.

    Args:
        client: a client of the scheduler.
        job: the job.
        out: the folder for results.jsonl, and for annotated videos.
        videos: the job's videos, where they are on this machine.
        annotate: draw the results on them.
        follow: wait for further results until the job has finished.

    Returns:
        Whether nothing has failed, and the job has not ended early.
    """
    out.mkdir(parents=True, exist_ok=True)
    path = out / "results.jsonl"
    started = asked = time.monotonic()
    total = round(sum(videos.seconds.values()) * len(job.tasks)) if videos else None
    reached: dict[Any, float] = {}
    counts: Counter[str] = Counter()
    pictures = _Pictures(out / "annotated", videos.last_frames if videos and annotate else {})
    try:
        with progress() as bars, path.open("w", encoding="utf-8") as file, closing(pictures):
            bar = Bar(bars, "Results", total, "s of video")
            for frame in client.read_video_results(job.name, follow=follow):
                write_record(frame, file)
                pictures.add(frame)
                counts["frames"] += 1
                for result in frame.results:
                    counts["errors"] += result.error is not None
                    reached[frame.video, result.model] = frame.pts
                done = sum(reached.values())
                if videos is None and time.monotonic() - asked > _TOTAL_SECONDS:
                    asked = time.monotonic()
                    total = _total(client.get_job(job.name), done)
                bar.show(round(done), total=total, errors=counts["errors"])
    except KeyboardInterrupt:
        raise stopped(job.name) from None
    job = client.get_job(job.name)
    stdout().print(
        f"{job.name} {job.state.name.lower()}: {counted(counts['frames'], 'frame')} in "
        f"{time.monotonic() - started:.1f} s, {counted(counts['errors'], 'error')} → {printable(str(path))}",
        soft_wrap=True,
        markup=False,
    )
    print_error(job)
    return not counts["errors"] and job.state.name not in ("FAILED", "CANCELLED")


def _total(job: Job, done: float) -> int | None:
    """Return about how many seconds of video a job has, of which so many are done. None where nobody can say yet."""
    if job.expanding or not job.committed_count or job.end_time is not None:
        return None
    return round(done * job.result_count / job.committed_count)
