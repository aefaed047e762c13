"""Saves and restores the tracks of a live source, so that another worker continues them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from zoofleet._tracking.motion import Motion
from zoofleet._tracking.tracker import Track
from zoofleet.errors import InvalidArgumentError
from zoofleet.v1 import vision_pb2

__all__ = ["MAX_TRACKS", "places_in", "restored_track", "saved_track"]

MAX_TRACKS: Final = 1000
"""Maximum tracks of one task in a checkpoint."""

_MAX_REST_SECONDS: Final = 1e6
_MAX_LOG_SIDE: Final = 30


def saved_track(track: Track, time: float) -> vision_pb2.TrackState:
    """Return a track's state, with times relative to the frame at `time`."""
    return vision_pb2.TrackState(
        track_id=track.track_id,
        motion=track.motion.state.ravel().tolist(),
        labels=sorted(track.labels),
        unseen_seconds=time - track.seen,
        missed_count=track.missed,
        hit_count=track.hits,
        rest_box=track.rest.tolist(),
        rest_seconds=min(track.seen - track.rest_time, _MAX_REST_SECONDS),
    )


def restored_track(saved: vision_pb2.TrackState) -> Track:
    """Return a track whose checkpoint was made at time 0.

    Raises:
        InvalidArgumentError: no worker wrote this state.
    """
    numbers = np.array([*saved.motion, *saved.rest_box, saved.unseen_seconds, saved.rest_seconds])
    is_whole = (len(saved.motion), len(saved.rest_box)) == (20, 4) and saved.track_id and saved.hit_count
    if not (is_whole and np.isfinite(numbers).all() and max(map(abs, saved.motion[2:4])) < _MAX_LOG_SIDE):
        raise InvalidArgumentError(f"track {saved.track_id} of resume_from is damaged; accepted: a frame's checkpoint")
    seen = -saved.unseen_seconds
    motion = Motion(numbers[:20].reshape(5, 4), (0.0, 0.0))
    rest_time, counts = seen - saved.rest_seconds, (saved.missed_count, saved.hit_count)
    return Track(motion, set(saved.labels), seen, numbers[20:24], rest_time, saved.track_id, *counts)


def places_in(
    checkpoint: vision_pb2.Checkpoint, tasks: Sequence[tuple[str, Sequence[str], vision_pb2.VideoTaskOptions]]
) -> list[int | None]:
    """Return for each model, category filter and options the position of its state in a checkpoint, or None.

    Tasks may have been added, removed or reordered. The names of lines and zones decide, then the model. Among equals,
    a task that could have produced the state comes first, so that unchanged tasks keep theirs.
    """
    fits = []
    for earlier, counts in enumerate(checkpoint.counts):
        state = checkpoint.tracking[earlier] if earlier < len(checkpoint.tracking) else vision_pb2.TrackingState()
        names = {each.name for regions in (counts.lines, counts.zones, state.lines) for each in regions}
        seen = {each.category for regions in (counts.lines, counts.zones) for each in regions}
        seen.update(category for track in state.tracks for category in track.votes)
        for place, (model, categories, options) in enumerate(tasks):
            own = {each.name for regions in (options.lines, options.zones) for each in regions}
            is_named = bool(names & own)
            if options.track and (is_named or model == state.model):
                likeness = not categories or seen <= set(categories), names <= own, state.lines == options.lines
                fits.append((is_named, model == state.model, likeness, place == earlier, -place, -earlier))
    places: list[int | None] = [None] * len(tasks)
    for *_, place, earlier in sorted(fits, reverse=True):
        if places[-place] is None and -earlier not in places:
            places[-place] = -earlier
    return places
