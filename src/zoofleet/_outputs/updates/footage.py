"""Which of a recording's files a table already has, wherever they were when it stored them.

With a layout, a file is identified by its camera and the time in its name. Without `{camera}`, a stored file must also
belong to the same manifest or series, or to one that has evidently been moved.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from zoofleet._outputs.updates.identity import covers_content, without_columns
from zoofleet._values.layouts import CAMERA
from zoofleet._values.recordings import clock_limits, recording_digest
from zoofleet._values.video_names import hourly_series_of, named_time, series_of
from zoofleet.errors import InvalidArgumentError
from zoofleet.v1 import vision_pb2
from zoofleet.v1.video_ranges_pb2 import Footage

MAX_FILE_SECONDS: Final = 24 * 3600
"""How long after its start a video is assumed to have frames."""

_LOCAL_VERSION: Final = re.compile(r"(\d+)-\d+")


@dataclass(frozen=True, slots=True)
class Video:
    """A file of one camera.

    Attributes:
        time: the time in its name, in seconds since the epoch.
    """

    name: str
    source: str
    version: str
    time: float | None

    @classmethod
    def stored(
        cls, name: str, source: str, version: str, footage: Footage | None, options: vision_pb2.Recording
    ) -> Video:
        """Make one of a stored file. If its name has another layout, its checkpoint's `footage` tells the time."""
        time = None
        with suppress(InvalidArgumentError):
            time = named_time(name, options)
        if time is None and footage is not None and footage.placement.is_named and footage.placement.frame_count:
            time = float(footage.placement.stated_time.seconds)
        return cls(name, source, version, time)

    @property
    def size(self) -> int | None:
        """Its bytes, if its version has them."""
        found = _LOCAL_VERSION.fullmatch(without_columns(self.version))
        return int(found[1]) if found else None

    def mark(self, options: vision_pb2.Recording) -> str:
        """Return what it keeps when it moves; empty if it has no time. Without a layout, chapters share their time."""
        if self.time is None:
            return ""
        return f"{self.time:.0f}" if options.layout else f"{self.time:.0f} {self.source.rpartition('/')[2]}"

    def resembles(self, other: Video) -> bool:
        """Return whether two files have the same version or size, as a copy does."""
        if covers_content(self.version) and self.version == other.version:
            return True
        return self.size is not None and self.size == other.size


def is_recording(options: vision_pb2.Recording) -> bool:
    """Return whether a job's files are footage, whose rows outlive them."""
    return options.joined or bool(options.layout)


def is_outside_range(name: str, options: vision_pb2.Recording) -> bool:
    """Return whether a file's name rules out the time range, so that it is no error if the file cannot be read."""
    since, until = clock_limits(options)
    time = None if options.HasField("start_time") else named_time(name, options)
    return time is not None and not since - MAX_FILE_SECONDS <= time < until


def options_digest(task: vision_pb2.Task) -> str:
    """Return the digest of a resolved task without its time range and its layout, which changes as files are sorted."""
    unplaced = copy.deepcopy(task)
    unplaced.video.recording.ClearField("layout")
    return recording_digest(unplaced)


def may_rewrite(options: vision_pb2.Recording) -> bool:
    """Return whether a job may delete counts that it cannot repeat. `until` alone is common in a nightly command."""
    return options.WhichOneof("since") is not None


class FootageMatcher:
    """Finds the listed file that a stored one of the same camera stands for. Call `learn` on all stored files first.

    Args:
        files: the job's files of the camera.
        options: the job's recording.
        manifest: the name of its manifest; empty for uploads.
        exists: returns whether a source can still be opened.
        continued: the IDs of the footage that the files are known to continue.
    """

    def __init__(
        self,
        files: Sequence[Video],
        options: vision_pb2.Recording,
        manifest: str,
        exists: Callable[[str], bool],
        continued: Collection[str] = (),
    ) -> None:
        self._files, self._options, self._exists, self._continued = files, options, exists, continued
        self._is_named = CAMERA in options.layout
        self.by_source = {file.source: place for place, file in enumerate(files)}
        self._by_mark = {file.mark(options): place for place, file in enumerate(files) if file.time is not None}
        self._own = {manifest} - {""}
        self._moved: set[str] = set()
        self._present: set[str] = set()
        """Manifests, or the sources of uploads: this recording's, moved ones, and those whose files are in place."""
        self._hourly: dict[str, Video] = {}
        """A stored file of each manifest whose paths differ only in a folder for the hour."""

    def learn(self, stored: Video, manifest: str, previous_id: str = "") -> None:
        """Take a stored file with its row's manifest and the footage that it continues, as evidence."""
        group = manifest or stored.source
        if self._is_named or group in self._moved:
            return
        if stored.source in self.by_source:
            self._own.add(group)
            return
        twin = self.twin_of(stored)
        if twin and (previous_id in self._continued or (stored.resembles(twin) and self._is_gone(stored, group))):
            self._moved.add(group)
            self._own.add(group)
        if group not in self._own and series_of(stored.source) in self._series:
            self._own.add(group)
        if group not in self._own and hourly_series_of(stored.source) in self._hourly_series:
            self._hourly[group] = stored

    def of_another_hour(self) -> Video | None:
        """Return a stored file that is not part of this recording, only because of a folder for its hour."""
        return next((stored for group, stored in self._hourly.items() if group not in self._own), None)

    def is_own(self, stored: Video, manifest: str) -> bool:
        """Return whether a stored file is part of this recording."""
        return self._is_named or (manifest or stored.source) in self._own

    def place_of(self, stored: Video, manifest: str) -> int | None:
        """Return the place of the listed file that has a stored one's footage."""
        if (place := self.by_source.get(stored.source)) is not None:
            return place
        is_same = self.is_own(stored, manifest) if self._options.layout else (manifest or stored.source) in self._moved
        return self._by_mark.get(stored.mark(self._options)) if is_same else None

    def twin_of(self, stored: Video) -> Video | None:
        """Return the listed file with a stored one's mark, whichever camera that is from."""
        place = self._by_mark.get(stored.mark(self._options))
        return None if place is None else self._files[place]

    def _is_gone(self, stored: Video, group: str) -> bool:
        """Ask once per manifest, because another camera may have thousands of files of the same size."""
        if group not in self._present and self._exists(stored.source):
            self._present.add(group)
        return group not in self._present

    @cached_property
    def _series(self) -> set[str]:
        return {series_of(file.source) for file in self._files if file.time is not None}

    @cached_property
    def _hourly_series(self) -> set[str]:
        return {hourly_series_of(file.source) for file in self._files if file.time is not None}
