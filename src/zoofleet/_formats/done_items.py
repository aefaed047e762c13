"""The items that earlier outputs have finished, which a job with `skip_done` leaves out."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import numpy as np
from google.protobuf.message import Message

from zoofleet._formats.identity import Entry
from zoofleet._media.discovery import FileKind
from zoofleet._wire.sources import task_digest
from zoofleet.v1 import vision_pb2

DONE_REASONS: Final = (FileKind.DONE, FileKind.DONE_BY_NAME)

_EARLY_FIELDS: Final = frozenset(
    "model precision classify segment detect classify_clip estimate_flow video top_k score_threshold max_detections "  # noqa: SIM905
    "mask_encoding num_frames num_flow_updates flow_encoding frame_step frames_per_second key_frames clip_stride "
    "track model_name".split()
)
"""The fields of tasks in the releases that recorded no digest. Their results lack what any later option asks for."""


def done_count(skipped: Mapping[str, int]) -> int:
    """Return how many of a job's skipped items were done before."""
    return sum(skipped.get(reason, 0) for reason in DONE_REASONS)


class DoneItems:
    """The successful results of some tasks in earlier outputs, as sorted 64-bit hashes: 16 bytes per result.

    Args:
        tasks: the job's tasks, as the scheduler has resolved them.
        outputs: the results of each output.

    Raises:
        ZoofleetError: what `read_output` raises.
    """

    def __init__(self, tasks: Sequence[vision_pb2.Task], outputs: Iterable[Iterable[Entry]]) -> None:
        self._tasks = [(task_digest(task), task.model, _is_early(task)) for task in tasks]
        self._keys = array("q")
        for entries in outputs:
            self._add(entries)
        np.frombuffer(self._keys, np.int64).sort()

    def reason(self, item_id: str, name: str, version: str) -> FileKind | None:
        """Return why an item is skipped, or None if any task has yet to run on it.

        Args:
            item_id: the item's id, or the video's name. Empty if it is only the item's position.
            name: the name of its source.
            version: the version of its source; empty if unknown.
        """
        reason = FileKind.DONE if version else FileKind.DONE_BY_NAME
        for digest, model, is_early in self._tasks:
            if self._has((name, version, digest)):
                continue
            # A record without a source counts only if no other record tells more.
            if not is_early or self._has((name, model)):
                return None
            if not (self._has((item_id, model, None)) or self._has((name, model, None))):
                return None
            reason = FileKind.DONE_BY_NAME
        return reason

    def _has(self, key: tuple[str | None, ...]) -> bool:
        keys, hashed = self._keys, hash(key)
        place = bisect_left(keys, hashed)
        return place < len(keys) and keys[place] == hashed

    def _add(self, entries: Iterable[Entry]) -> None:
        # A video is done if its last frame is there, which alone has the source, and none of its segments failed.
        videos: dict[tuple[str, str], set[int]] = {}
        failed_videos: set[tuple[str, str]] = set()
        for name, model, source, version, digest, failed, frame, _ in entries:
            is_frame = frame is not None
            if source:
                self._keys.append(hash((source, model)))
            if failed:
                if is_frame:
                    failed_videos.add((name, model))
            elif source or not digest:
                key = hash((source, version, digest) if source else (name, model, None))
                if is_frame:
                    videos.setdefault((name, model), set()).add(key)
                else:
                    self._keys.append(key)
        for video in videos.keys() - failed_videos:
            self._keys.extend(videos[video])


def _is_early(message: Message) -> bool:
    return all(
        field.name in _EARLY_FIELDS and (not isinstance(value, Message) or _is_early(value))
        for field, value in message.ListFields()
    )
