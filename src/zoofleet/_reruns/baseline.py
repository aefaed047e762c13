"""Tells a second run's new errors from old ones, and applies `max_error_share` to its new work.

An error is *accepted* once a job that had it has succeeded. *New work* is everything that has run since the last such
job, except accepted errors. A retry is therefore judged together with the failed or interrupted runs before it.

All stored errors of an output are accepted, unless it has the file `BASELINE_FILE`. A run writes that file before its
first result, and deletes it once the rows tell the same.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import compress
from operator import not_
from typing import Final

from zoofleet._outputs.delta.log_copy import Opener
from zoofleet._outputs.entries.entry_blocks import EntryBlock
from zoofleet._outputs.entries.identity import Entry, hashed, without_columns
from zoofleet._outputs.entries.whole_videos import whole_results
from zoofleet.errors import AbortedError, InvalidArgumentError, NotFoundError, PermissionDeniedError

BASELINE_FILE: Final = ".zoofleet-baseline"


def error_key(entry: Entry) -> str:
    """Return a hash of a failed result's item, model and input version. Outputs store it, so it must not change."""
    return hashed(ascii((*entry.identity, without_columns(entry.version))))


@dataclass(frozen=True, slots=True)
class Baseline:
    """The state of an output when a job last succeeded there.

    Attributes:
        accepted: the `error_key` of each accepted error.
        pending: the keys of the stored errors that no job has accepted.
        success_counts: the number of successes at that time, by task digest. None if nothing has run since.
        carried_count: the number of successes of the failed or interrupted runs since then.
    """

    accepted: frozenset[str] = frozenset()
    pending: frozenset[str] = frozenset()
    success_counts: Mapping[str, int] | None = field(default_factory=dict)
    carried_count: int = 0

    @classmethod
    def read(cls, opener: Opener) -> Baseline | None:
        """Return the baseline in an output's folder, if it has one. Raises InvalidArgumentError if it is damaged."""
        # A bucket that may not be listed denies access to a missing file.
        with suppress(NotFoundError, PermissionDeniedError), opener(BASELINE_FILE) as file:
            data = file.read()
            try:
                stored = json.loads(data)
                errors = frozenset(stored["accepted"]), frozenset(stored["pending"])
                return cls(*errors, stored["success_counts"], int(stored["carried_count"]))
            except (ValueError, KeyError, TypeError):
                raise InvalidArgumentError(f"{BASELINE_FILE} in the output is damaged; delete it") from None
        return None

    @classmethod
    def of(cls, stored: Baseline | None, blocks: Iterable[EntryBlock]) -> Baseline:
        """Return the baseline for a run that starts now, given an output's stored baseline and its results."""
        successes, errors = Counter[str](), set[str]()
        for block in whole_results(blocks, in_order=False):
            successes.update(compress(block.digests, map(not_, block.errors)))
            if any(block.errors):
                errors.update(error_key(each) for each in block.where(block.errors).entries() if not each.never_ran)
        if stored is None:
            return cls(frozenset(errors if successes else ()), frozenset(), successes)
        before = successes if stored.success_counts is None else Counter(stored.success_counts)
        carried_count = max(stored.carried_count, (successes - before).total())
        return cls(stored.accepted, frozenset(errors - stored.accepted), before, carried_count)

    def encoded(self) -> bytes:
        """Return the content of `BASELINE_FILE`."""
        errors = {"accepted": sorted(self.accepted), "pending": sorted(self.pending)}
        counts = {"success_counts": self.success_counts, "carried_count": self.carried_count}
        return json.dumps({**errors, **counts}).encode()

    @property
    def has_history(self) -> bool:
        """Whether a job has succeeded before."""
        return bool(self.accepted or self.success_counts)

    def joined(self, other: Baseline) -> Baseline:
        """Return the baseline of a run that skips the results of two outputs."""
        counts = Counter(self.success_counts) + Counter(other.success_counts)
        return Baseline(self.accepted | other.accepted, self.pending, counts, self.carried_count + other.carried_count)

    def old_count(self, errors: Iterable[str]) -> int:
        """Return how many of a run's errors, given by their keys, are accepted."""
        return sum(key in self.accepted for key in errors)

    def rejection(self, share: float, work: Work) -> AbortedError | None:
        """Return the error with which a run fails if more than `share` of the new work has failed, or else None."""
        new_errors = max(work.error_count - work.old_error_count, 0)
        successes = work.success_count + min(self.carried_count, work.skipped_count * work.task_count)
        allowed = share * (successes + new_errors) + 1e-6  # 0.29 * 100 is a little less than 29
        if self.has_history and successes:  # on a quiet night, one bad file would exceed any share
            allowed = max(allowed, work.task_count)
        if new_errors <= allowed:
            return None
        return AbortedError(
            f"{new_errors} of {successes + new_errors} new results are errors, which is more than max_error_share = "
            f"{share:g} allows; fix their cause, or accept them by running once with --max-error-share 1"
        )

    def after(self, work: Work, errors: Collection[str], *, is_rejected: bool, has_share: bool) -> Baseline | None:
        """Return the baseline to store after a run with these errors. None if the rows tell the same."""
        if is_rejected:
            return replace(self, carried_count=self.carried_count + work.success_count)
        pending = self.pending.difference(errors)
        may_lack_rows = has_share and self.has_history and errors  # an outage does not replace a stored success
        return Baseline(self.accepted.union(errors), pending, None) if pending or may_lack_rows else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """The counts of a run whose items have all run. `skipped_count` counts items, and the others results."""

    success_count: int
    error_count: int
    old_error_count: int
    skipped_count: int
    task_count: int
