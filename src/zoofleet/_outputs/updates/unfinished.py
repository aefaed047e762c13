"""The marker of a run that has queued its jobs for an `--out` folder, and has not ended."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from zoofleet._outputs.updates.earlier_outputs import RESULTS_FILE
from zoofleet._outputs.updates.result_file import naming

_NAME: Final = f".{RESULTS_FILE}.unfinished"


@dataclass(frozen=True, slots=True)
class Unfinished:
    """What the same command needs to resume a run.

    Attributes:
        command: a hash of the arguments that determine the results.
        jobs: the names of the run's jobs.
        videos: a hash of the versions of its local videos and weights. Empty if it has no such videos.
        seconds: `Videos.seconds` of those.
        last_frames: `Videos.last_frames` of those.
        has_earlier: whether the folder still has the results that this run is going to replace.
    """

    command: str
    jobs: list[str]
    videos: str = ""
    seconds: Mapping[str, float] = field(default_factory=dict)
    last_frames: Mapping[str, int] = field(default_factory=dict)
    has_earlier: bool = False

    @classmethod
    def read(cls, folder: Path) -> Unfinished | None:
        """Return a folder's marker. None if it is missing or damaged, so that the run starts again."""
        try:
            return cls(**json.loads((folder / _NAME).read_bytes()))
        except (OSError, ValueError, TypeError):
            return None

    def write(self, folder: Path) -> None:
        """Replace a folder's marker atomically."""
        partial = folder / f"{_NAME}.part"
        with naming(partial):
            partial.write_text(json.dumps(asdict(self)), "ascii")
        partial.replace(folder / _NAME)

    @staticmethod
    def remove(folder: Path) -> None:
        """Remove a folder's marker, if it has one."""
        (folder / _NAME).unlink(missing_ok=True)
