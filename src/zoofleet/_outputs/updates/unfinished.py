"""The marker of a run that writes a local file of results, and has not finished it."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from zoofleet._outputs.updates.earlier_outputs import RESULTS_FILE
from zoofleet._outputs.updates.result_file import naming


@dataclass(frozen=True, slots=True)
class Unfinished:
    """What the same command needs to resume a run.

    Attributes:
        command: a hash of the arguments that determine the results. Empty if the run cannot be resumed.
        jobs: the names of the run's jobs.
        videos: a hash of the versions of the weights, and of the videos or manifest of a job that may be followed
            again. Empty if there is no such job.
        seconds: `Videos.seconds` of its local videos.
        last_frames: `Videos.last_frames` of those.
        has_earlier: whether the folder still has the results that this run is going to replace.
        inputs: `RunIdentity.inputs`. Empty in markers of 0.6.
        drawing: whether it annotates images, whether videos, and its limit. Empty in markers of 0.6.
    """

    command: str = ""
    jobs: Sequence[str] = ()
    videos: str = ""
    seconds: Mapping[str, float] = field(default_factory=dict)
    last_frames: Mapping[str, int] = field(default_factory=dict)
    has_earlier: bool = False
    inputs: Sequence[str] = ()
    drawing: Sequence[Any] = ()

    @classmethod
    def read(cls, folder: Path) -> Unfinished | None:
        """Return a folder's marker. None if it is missing or damaged, so that the run starts again."""
        try:
            return cls(**json.loads(_path(folder, RESULTS_FILE).read_bytes()))
        except (OSError, ValueError, TypeError):
            return None

    def write(self, folder: Path, name: str = RESULTS_FILE) -> None:
        """Replace a file's marker atomically."""
        partial = _path(folder, name).with_suffix(".marker")
        with naming(partial):
            partial.write_text(json.dumps(asdict(self)), "ascii")
        partial.replace(_path(folder, name))

    @staticmethod
    def remove(folder: Path, name: str = RESULTS_FILE) -> None:
        """Remove a file's marker, if it has one."""
        _path(folder, name).unlink(missing_ok=True)


def _path(folder: Path, name: str) -> Path:
    return folder / f".{name}.unfinished"
