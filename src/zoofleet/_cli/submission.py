"""The checked arguments of `zoofleet submit`."""

from __future__ import annotations

import os
from dataclasses import dataclass
from datetime import datetime
from typing import TypedDict

from zoofleet import Manifest, Output, Task, VideoTask
from zoofleet._cli.inputs import Selection
from zoofleet._cli.results.destination import Destination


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
