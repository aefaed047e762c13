"""Video jobs on the command line: which manifests name videos, recordings, and annotated videos."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from zoofleet._catalog import ModelName
from zoofleet._cli.tasks import regions_of
from zoofleet._wire.locations import is_uri
from zoofleet._wire.time_zones import local_time_zone
from zoofleet._wire.units import parse_duration

if TYPE_CHECKING:
    from zoofleet import FrameResults, Recording, VideoTask
    from zoofleet._cli.results.annotated_video import AnnotatedVideo
    from zoofleet._outputs.updates.merged_results import FolderResults


def names_videos(manifest: str) -> bool:
    """Say whether a manifest is a video, or a pattern of videos, rather than a list, which may be of anything."""
    from zoofleet._media.sources import VIDEO_SUFFIXES

    return Path(manifest.partition("?")[0] if is_uri(manifest) else manifest).suffix.lower() in VIDEO_SUFFIXES


def recording_of(
    start_time: str, since: str, until: str, time_zone: str, layout: str, *, joined: bool
) -> Recording | None:
    """Return the recording that the options of `submit` describe, or None if none is given."""
    from zoofleet import Recording

    if not (start_time or since or until or time_zone or layout or joined):
        return None
    return Recording(
        joined=joined or bool(start_time or layout),
        layout=layout,
        start_time=_time(start_time, "--start-time") if start_time else None,
        time_zone=time_zone or local_time_zone(),
        since=_time_or_duration(since, "--since") if since else None,
        until=_time_or_duration(until, "--until") if until else None,
    )


def _time(text: str, option: str, alternative: str = "") -> datetime:
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        message = f"{text[:80]!r} is not a time; accepted: '2027-03-01 08:00:00'{alternative}"
        raise typer.BadParameter(message, param_hint=option) from None


def _time_or_duration(text: str, option: str) -> datetime | float:
    with suppress(ValueError):
        if text[-1].isalpha():  # 2026 is not meant as seconds
            return parse_duration(text)
    return _time(text, option, ", or a duration such as 90s")


class AnnotatedVideos:
    """Writes an annotated video for each video and model, as the results come.

    Args:
        file: the results that they belong to.
        last_frames: the last frame that there will be of each video, by its name. Others get no annotated video.
        tasks: the job's tasks, with the video stream and the lines and zones to draw.
    """

    def __init__(self, file: FolderResults, last_frames: Mapping[str, int], tasks: Sequence[VideoTask] = ()) -> None:
        self._file = file
        self._regions = regions_of(tasks)
        self._stream = tasks[0].video_stream if tasks else None
        self._last_frames = last_frames
        self._open: dict[tuple[str, str], AnnotatedVideo] = {}
        self._done: set[tuple[str, str]] = set()

    def add(self, frame: FrameResults) -> Path | None:
        """Take the next frame of a video. Return the path of the annotated video if this frame begins one."""
        from zoofleet._cli.results.annotated_video import AnnotatedVideo

        if frame.video not in self._last_frames:
            return None
        target = None
        for result in frame.results:
            key = (frame.video, result.model)
            if key in self._done:
                continue  # what is wrong with the video after its last frame
            if key not in self._open:
                (target,) = self._file.new_files(Path(frame.video).name, result.model, "annotated/NAME.mp4")
                self._open[key] = AnnotatedVideo(
                    Path(frame.video), target, [ModelName.parse(result.model)], self._regions, self._stream
                )
            self._open[key].add(frame)
            if frame.frame_index >= self._last_frames[frame.video]:
                self._open.pop(key).close()
                self._done.add(key)
        return target

    def close(self) -> None:
        """Finish the videos whose last frames did not come."""
        while self._open:
            self._open.popitem()[1].close()
