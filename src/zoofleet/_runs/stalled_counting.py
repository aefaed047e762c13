"""Notices a repeated run whose `until` is a duration from the start, so that it never reaches the new footage."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

from zoofleet._portable import path_of
from zoofleet._runs.markers import manifest_files
from zoofleet._runs.submission import Submission


def why_stalled(submission: Submission) -> str:
    """Return why it is an error if a run analyzes nothing, or "" if it is not. Call this before the run.

    Repeating a finished run is no error, so there must be footage that is newer than the table. Only local files tell.
    """
    recording, destination = submission.video_tasks[0].recording, submission.destination
    if recording is None or not recording.joined or isinstance(recording.until, datetime | timedelta | None):
        return ""
    if destination.output is None or not destination.is_table:
        return ""
    written = _modified(Path(path_of(destination.output.uri), "_delta_log").glob("*.json"))
    if not written or _modified(map(Path, submission.files.videos or manifest_files(submission))) <= written:
        return ""
    return (
        f"none of the new footage was counted, because --until is {recording.until:g} s after the start of the "
        f"recording; for a time before now, pass --until '{recording.until:g}s ago', or a negative timedelta in Python"
    )


def _modified(paths: Iterable[Path]) -> float:
    """Return when the latest of some files was modified; 0 if none exists."""
    latest = 0.0
    for path in paths:
        with suppress(OSError):
            latest = max(latest, path.stat().st_mtime)
    return latest
