"""Finds the time that frames have observed, from rows in any order.

A run is a sequence of analyzed frames of one file and model, without an error or outage between them. Only its ends are
kept, so memory grows with the files, not with the frames. Times are microseconds since the epoch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from zoofleet._tracking.periods import MAX_INTERVAL, TOLERANCE

Integers: TypeAlias = npt.NDArray[np.int64]
Runs: TypeAlias = Mapping[str, npt.NDArray[Any]]
"""Columns with a value for each run: `_KEYS` and `_SUMMARIES`."""

_KEYS: Final = (
    "series",  # the number of its camera, manifest and task
    "file",  # a hash of its manifest, video and model
    "copy",  # a hash that tells files of one name apart
    "piece",  # the file's breaks up to it
    "hour",  # keeps a pause of more than `MAX_INTERVAL` out of any run
)
_SUMMARIES: Final[Mapping[str, np.ufunc]] = {
    "start": np.minimum,
    "end": np.maximum,
    "first": np.minimum,  # frame indices
    "last": np.maximum,
    "first_event": np.minimum,
    "first_total": np.minimum,
    "count": np.add,
    "beginnings": np.add,  # rows of frame 0
    "states_gap": np.maximum,
}

NO_FRAME: Final = 2**32 - 1

_MAX_LEAD: Final = 5_000_000
"""Frames before a file's first key frame have no rows. A longer hole means that rows were deleted."""


class Breaks:
    """The frames that do not continue the previous one, because they failed or follow an outage.

    Args:
        files: (N,): the hash of each one's file.
        frames: (N,): its index.
    """

    def __init__(self, files: Integers, frames: Integers) -> None:
        self._files, ranks = np.unique(files, return_inverse=True)
        self._places = np.sort(ranks << 32 | frames)

    def up_to(self, files: Integers, frames: Integers | int) -> Integers:
        """Return the number of breaks in each file, up to and including a frame."""
        ranks, ends = self._files.searchsorted(files), self._files.searchsorted(files, "right")
        counts = self._places.searchsorted(ranks << 32 | frames, "right") - self._places.searchsorted(ranks << 32)
        return np.where(ends > ranks, counts, 0)


def merged(*parts: Runs) -> Runs:
    """Merge runs with the same keys, and sort them by file and time."""
    runs = {name: np.concatenate([part[name] for part in parts]) for name in _KEYS}
    order = np.lexsort([runs[name] for name in reversed(_KEYS)])
    starts = np.flatnonzero(~_repeats(*(runs[name][order] for name in _KEYS)))
    runs = {name: values[order[starts]] for name, values in runs.items()}
    for name, function in _SUMMARIES.items():
        runs[name] = function.reduceat(np.concatenate([part[name] for part in parts])[order], starts)
    return runs


def observed(runs: Runs, breaks: Breaks, *, is_joined: bool, has_lost_files: bool) -> list[list[int]]:
    """Return the series, start and end of each span that one camera and model have observed.

    Args:
        runs: their runs, as `merged` sorts them.
        breaks: none may lie inside a run.
        is_joined: whether the files are known to be one recording. If not, the runs may still show it.
        has_lost_files: whether any file has only errors, which have no time.
    """
    files, series, end = runs["file"], runs["series"], runs["end"]
    is_first = ~_repeats(series, files, runs["copy"])
    before = breaks.up_to(files, runs["first"])
    continues = ~is_first & _repeats(before) & (runs["start"] - np.roll(end, 1) <= MAX_INTERVAL)
    start = np.where(continues, np.roll(end, 1), runs["start"])

    # Totals that precede a file's events come from an earlier file.
    shows_joining = runs["states_gap"] | (is_first & (runs["first_total"] < runs["first_event"]))
    joins = is_joined | np.isin(series, series[shows_joining])
    opens = joins & is_first & (before == 0)
    closes = joins & np.roll(is_first, -1) & (before == breaks.up_to(files, NO_FRAME))
    order = np.argsort(runs["start"], kind="stable")
    earlier, later = order[:-1], order[1:]
    pauses = start[later] - end[earlier]
    intervals = (end - runs["start"]) / np.maximum(runs["count"] - 1, 1)
    # With sparse sampling, no file has two frames.
    usual = intervals[intervals > 0] if intervals.any() or not len(pauses) else pauses
    interval = np.maximum(intervals[earlier], intervals[later])
    interval[interval == 0] = np.quantile(usual, 0.5, method="lower") if len(usual) else 0
    is_trusted = runs["states_gap"][later] & (not has_lost_files)
    limits = np.minimum(np.where(is_trusted, 2 * interval + _MAX_LEAD, interval + TOLERANCE), MAX_INTERVAL)
    is_linked = closes[earlier] & opens[later] & (pauses > 0) & (pauses <= limits)
    start[later[is_linked]] = end[earlier[is_linked]]

    series, start, end = series[order], start[order], end[order]
    begins = ~(_repeats(series) & (start == np.roll(end, 1)))
    spans: list[list[int]] = np.column_stack([series[begins], start[begins], end[np.roll(begins, -1)]]).tolist()
    return spans


def _repeats(*columns: Integers) -> npt.NDArray[np.bool_]:
    """Return which rows equal the previous one."""
    return np.concatenate([[False], np.all([each[1:] == each[:-1] for each in columns], axis=0)])
