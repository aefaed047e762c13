"""The checked arguments of `zoofleet submit`."""

from __future__ import annotations

import os
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import TypedDict

from zoofleet import Manifest, Output, Task, VideoTask
from zoofleet._cli.inputs import Selection
from zoofleet._cli.results.destination import Destination
from zoofleet._cli.results.output import ResultWriter


class JobOptions(TypedDict):
    """The options of a submission's jobs, as in `Client.create_job`."""

    tenant: str
    priority: int
    output: Output | None
    deadline: datetime | None
    max_error_share: float | None
    max_item_retries: int | None
    skip_done: tuple[str | os.PathLike[str], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Submission:
    """What to run, on which inputs, and where the results go.

    Attributes:
        files: the local files. Empty with a manifest.
        manifest: the manifest of `--manifest`, without its result folders.
        tasks: the tasks for images, clips and pairs.
        video_tasks: the same tasks for videos that are analyzed frame by frame.
        merges: whether the results are merged into the earlier ones in the destination's folder.
        annotate_limit: the maximum number of annotated images. None for no limit.
    """

    files: Selection
    manifest: Manifest | None
    tasks: tuple[Task, ...]
    video_tasks: tuple[VideoTask, ...]
    options: JobOptions
    destination: Destination
    merges: bool
    annotates_images: bool
    annotates_videos: bool
    annotate_limit: int | None
    detach: bool

    @property
    def is_one_recording(self) -> bool:
        """Whether tracks and counts continue across the videos."""
        recording = self.video_tasks[0].recording
        return recording is not None and recording.joined

    def open_writer(self, *, resumes: bool) -> ResultWriter:
        """Lock the destination's folder, and return its writer."""
        items = self.files.items

        def image_of(item_id: str) -> Path | None:
            return Path(items[item_id][0]) if item_id in items else None

        return ResultWriter(
            self.destination.folder,
            image_of if self.annotates_images else None,
            items,
            merges=self.merges,
            resumes=resumes,
            picture_limit=self.annotate_limit,
        )
