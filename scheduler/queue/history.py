"""Result cursors, which prove the history of the log that they point into.

If Redis loses writes, other results take the lost positions. So whenever a job's log continues in another Redis
primary, `note_history` in 05_results.lua appends ` POSITION:PRIMARY` to the job's *history*. Two versions of a log
are equal up to the first such entry in which their histories differ.

A cursor is a position followed by the history. Most jobs have an empty one, and so the cursors of earlier releases.
"""

from __future__ import annotations

import itertools
import re
import sys
from dataclasses import dataclass
from typing import Final

from zoofleet._wire import pages
from zoofleet.errors import InvalidArgumentError

MISSING: Final = "c"
"""The kind of cursor that points into the missing results of a job that was cancelled or has failed."""

FRAMES: Final = "f"
"""The kind of cursor that counts the results of frames."""

_CURSOR: Final = re.compile(r"([cf]?)(\d{1,15})((?: \d{1,15}:\w*)*)", re.ASCII)


def common_end(history: str, other: str) -> int:
    """Return the last position up to which the logs of two histories are equal."""
    for entries in itertools.zip_longest(history.split(), other.split()):
        if entries[0] != entries[1]:
            return min(int(entry.partition(":")[0]) for entry in entries if entry) - 1
    return sys.maxsize


@dataclass(frozen=True, slots=True)
class ResultCursor:
    """The place after which a reader resumes.

    Attributes:
        kind: `MISSING`, `FRAMES`, or empty for a position in the log.
        position: the last position that the reader has; 0 for none.
        history: the job's history when that position was read.
    """

    kind: str = ""
    position: int = 0
    history: str = ""

    @classmethod
    def decode(cls, field: str, job_id: str, token: str) -> ResultCursor:
        """Parse a request's `field`, which may be empty. Raises InvalidArgumentError unless it is the job's cursor."""
        if not token:
            return cls()
        if not (found := _CURSOR.fullmatch(pages.decode(field, f"results {job_id}", token))):
            raise InvalidArgumentError(f"{field} {token[:80]!r} is not a valid token for this list", field)
        return cls(found[1], int(found[2]), found[3])

    def encode(self, job_id: str) -> str:
        """Return the opaque token."""
        return pages.encode(f"results {job_id}", f"{self.kind}{self.position}{self.history}")


def saved_position(field: str, job_id: str, history: str, token: str) -> int:
    """Return the position in a job's present log up to which a reader with this cursor has every result.

    Raises:
        InvalidArgumentError: the cursor does not point into this job's log.
    """
    cursor = ResultCursor.decode(field, job_id, token)
    if cursor.kind:
        raise InvalidArgumentError(f"{field} {token[:80]!r} is not a valid token for this list", field)
    return min(cursor.position, common_end(cursor.history, history))
