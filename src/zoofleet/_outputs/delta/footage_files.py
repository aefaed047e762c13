"""Selects the data files that may have the rows of some videos, by their statistics."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Any, Final

from zoofleet._outputs.delta.log import DataFile
from zoofleet._outputs.updates.footage import MAX_FILE_SECONDS
from zoofleet._values.layouts import CAMERA
from zoofleet._values.video_names import camera_of

CLOCK_SECONDS: Final = 60
"""How long before the time in its name a video may have frames."""


class FootageFiles:
    """Some videos of one camera.

    Their rows are found by time, because they may have moved, and by name, because the time zone may have changed.

    Args:
        camera: its name; empty if the layout has none.
        layout: the job's layout.
        names: the videos' names.
        starts: their times, in seconds since the epoch.
    """

    def __init__(self, camera: str, layout: str, names: Iterable[str], starts: Iterable[float] = ()) -> None:
        self._camera, self._layout = camera, layout
        self._names, self.starts = sorted(names), sorted(starts)

    def may_be_in(self, file: DataFile) -> bool:
        """Return whether a data file may have rows of one of the videos, under any name."""
        first, last = file.statistics.times
        is_near = _has_between(self.starts, first - MAX_FILE_SECONDS, last + CLOCK_SECONDS)
        return self.may_be_named_in(file) or ((is_near or file.statistics.is_null("time")) and self._is_of_camera(file))

    def may_be_named_in(self, file: DataFile) -> bool:
        """Return whether a data file may have rows with one of the names."""
        return _has_between(self._names, *file.statistics.texts("video")) and self._is_of_camera(file)

    def _is_of_camera(self, file: DataFile) -> bool:
        statistics = file.statistics
        if statistics.is_null("video"):
            return False
        if CAMERA not in self._layout or file.may_hold(self._camera):
            return True
        # An earlier layout may have found another camera, or none, in the same names.
        return camera_of(statistics.texts("video")[0], self._layout) not in ("", statistics.texts("camera")[0])


def _has_between(values: Sequence[Any], low: Any, high: Any) -> bool:
    place = bisect_left(values, low)
    return place < len(values) and bool(values[place] <= high)
