"""The counts and the verdict of a run, for every command and route, and for Python."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from zoofleet import FrameResults, Job
from zoofleet._outputs.base import Record
from zoofleet._outputs.updates.done_items import done_count
from zoofleet._terminal.console import counted, warn
from zoofleet._terminal.job_status import print_failures
from zoofleet._values.verdict import why_incomplete


@dataclass(slots=True)
class Report:
    """What a run has produced.

    Attributes:
        jobs: its jobs, as they ended.
        result_count: its results, one per item or frame and model, including errors.
        error_count: those that are errors.
        incomplete: why results are missing.
        kept_earlier: whether nothing succeeded, so that the output still has the results of an earlier run.
    """

    jobs: list[Job] = field(default_factory=list)
    result_count: int = 0
    error_count: int = 0
    incomplete: list[str] = field(default_factory=list)
    kept_earlier: bool = False
    _failures: dict[tuple[str, str], None] = field(default_factory=dict)

    @property
    def exit_code(self) -> int:
        """1 if a result is an error or is missing, else 0."""
        return 1 if self.error_count or self.incomplete else 0

    @property
    def skipped_count(self) -> int:
        """The items that an earlier or interrupted run had finished."""
        return sum(done_count(job.skipped) for job in self.jobs)

    def add(self, name: str, error: object = None) -> None:
        """Count a result of an item or video."""
        self.result_count += 1
        if error is not None:
            self.error_count += 1
            self.name_failure(name, error)

    def add_frame(self, frame: FrameResults, video: str = "") -> None:
        """Count the results of a frame. `video` names it if the frame does not."""
        for result in frame.results:
            self.add(frame.video or video, result.error)

    def add_record(self, record: Record) -> None:
        """Count the stored results of an item or frame."""
        for result in record.get("results", [record]):
            self.add(record.get("video") or record.get("item", ""), (result.get("error") or {}).get("message"))

    def add_unsent(self, failures: Sequence[tuple[str, str]]) -> None:
        """Count paths that no job has, given the name and the error of each."""
        for name, error in failures:
            self.add(name, error)
        if failures:
            self.incomplete.append(f"the results lack {counted(len(failures), 'path')}: {failures[0][1]}")

    def add_job(self, job: Job, *, is_counted: bool = True) -> None:
        """Take the verdict of a job. Unless its results were counted one by one, take its counts."""
        self.jobs.append(job)
        if not job.finished:  # asking for the results so far is no failure
            warn(f"the results are incomplete: {why_incomplete(job)}; to wait for all of them, add --follow")
        elif reason := why_incomplete(job):
            self.incomplete.append(reason)
        if not is_counted:
            self.result_count += job.row_count
            self.error_count += job.row_error_count

    def name_failure(self, name: str, error: object) -> None:
        """Note an error for `print_failures`, without counting it."""
        self._failures[name, str(error)] = None

    def print_failures(self) -> None:
        """Print the errors since the last call."""
        print_failures(list(self._failures))
        self._failures.clear()
