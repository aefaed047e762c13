"""Finds the keys under which a job's videos are committed.

Frames are staged under a key of their video's name. The final key needs the source, which only a video's last frame and
its errors have.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from pyarrow import compute as pc

from zoofleet._outputs.delta.data_files import key_of
from zoofleet._outputs.delta.log import KEY, DataFile, Snapshot
from zoofleet._outputs.updates.identity import ENTRY_KEYS, Entry
from zoofleet.scheduler.outputs.names import HashSet


class StagedVideos:
    """The videos in a job's data files, each with one staged key per model.

    Attributes:
        by_file: the staged keys in each file.
        rowless: those of the videos that have no results, and are staged as one row without a frame.
    """

    def __init__(self, snapshot: Snapshot, files: Sequence[DataFile]) -> None:
        self.by_file: dict[DataFile, set[str]] = {file: set() for file in files}
        self.rowless: set[str] = set()
        self._final: dict[str, str] = {}
        self._ended: set[str] = set()
        self._failed: set[str] = set()
        for file in files:
            for batch in snapshot.batches(file, (*ENTRY_KEYS, KEY)):
                for key in batch[KEY].unique().to_pylist():
                    self.by_file[file].add(key)
                    self._final.setdefault(key, key)
                for row in batch.filter(pc.or_(batch["source"].is_valid(), batch["error"].is_valid())).to_pylist():
                    self._add_end_or_error(row)

    def _add_end_or_error(self, row: Mapping[str, Any]) -> None:
        entry = Entry.of(row)
        (self._failed if entry.error else self._ended).add(row[KEY])
        if row["frame"] is None:
            self.rowless.add(row[KEY])
        if entry.source:
            self._final[row[KEY]] = key_of(*entry.identity)

    def final_keys(self, *, only_complete: bool) -> dict[str, str]:
        """Return the final key of each video to commit, by its staged key. Of two names for one file, the last wins."""
        wanted = self._ended - self._failed if only_complete else self._final.keys()
        winners = {final: staged for staged, final in self._final.items() if staged in wanted}
        return {staged: self._final[staged] for staged in winners.values()}

    def emptied(self) -> HashSet:
        """Return the final keys of the videos whose stored rows go without a replacement."""
        return HashSet([np.array([self._final[key] for key in self.rowless - self._failed], np.bytes_)])
