"""Video jobs on the command line: which manifests name videos, and annotated videos."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from zoofleet._catalog import ModelName
from zoofleet._cli.options import is_uri

if TYPE_CHECKING:
    from zoofleet import FrameResults, Line, Zone
    from zoofleet._cli.results.annotated_video import AnnotatedVideo
    from zoofleet._cli.results.merged_results import FolderResults


def names_videos(manifest: str) -> bool:
    """Say whether a manifest is a video, or a pattern of videos, rather than a list, which may be of anything."""
    from zoofleet._media.sources import VIDEO_SUFFIXES

    return Path(manifest.partition("?")[0] if is_uri(manifest) else manifest).suffix.lower() in VIDEO_SUFFIXES


class AnnotatedVideos:
    """Writes an annotated video for each video and model, as the results come.

    Args:
        file: the results that they belong to.
        last_frames: the last frame that there will be of each video, by its name. Others get no annotated video.
        regions: the lines and zones to draw.
    """

    def __init__(
        self, file: FolderResults, last_frames: Mapping[str, int], regions: Sequence[Line | Zone] = ()
    ) -> None:
        self._file = file
        self._regions = regions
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
                    Path(frame.video), target, [ModelName.parse(result.model)], self._regions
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
