"""Decides which of the stored counts a report shows, and under which camera and model."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import NamedTuple

import numpy as np

from zoofleet._tracking.periods import MICRO, PeriodSums
from zoofleet._tracking.regions import Region, add_counts
from zoofleet._tracking.runs import Breaks, Integers, Runs, observed, overlapping
from zoofleet._tracking.selection import Selection
from zoofleet._tracking.superseding import Coverage, Tally


class Series(NamedTuple):
    """What the rows of one task of one job on one recording have in common."""

    camera: str
    manifest: str
    job: str
    model: str
    task_digest: str


class Kind(NamedTuple):
    """What events that are summed have in common."""

    type: str
    name: str
    category: str

    @property
    def region(self) -> Region:
        """Their line or zone."""
        return Region(self.name, is_zone=self.type in ("enter", "exit"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """What the rows of an output say. Series and kinds are referred to by their places.

    Attributes:
        regions: the lines and zones that the totals and checkpoints of each series name.
        items: the key of each video without a camera, with its series.
        runs: those of all frames with counts and a time.
        events: the columns `series`, `time`, `kind` and `dwell`.
        with_lost_files: the series in which a file has only errors.
    """

    series: Sequence[Series]
    kinds: Sequence[Kind]
    regions: Mapping[int, set[Region]]
    items: Iterable[tuple[str, int]]
    runs: Runs
    events: Runs
    breaks: Breaks
    with_lost_files: set[int]


def add_series(
    sums: PeriodSums,
    found: Findings,
    selection: Selection,
    job_times: Mapping[str, int],
    may_have_skipped: Callable[[str, int, int], bool],
) -> list[str]:
    """Add each moment of each camera's lines and zones to `sums` once, and return warnings.

    `job_times` and `may_have_skipped` are those of `stored_counts.Rows`.
    """
    report = _Report(found, selection, may_have_skipped)
    tallies = list(report.latest_tallies(job_times))
    models: dict[tuple[str, Region, str], set[str]] = defaultdict(set)
    for number, region, _ in tallies:
        models[report.cameras[number], region, found.series[number].job].add(found.series[number].model)
    compared = {(camera, region) for (camera, region, _), each in models.items() if len(each) > 1}
    shown = []
    for number, region, tally in tallies:
        camera = report.cameras[number]
        model = found.series[number].model if (camera, region) in compared else ""
        shown.append((camera, region._replace(model=model), tally))
    for camera, region, tally in sorted(shown, key=lambda each: (each[1].model, each[1].is_zone, each[1].name)):
        sums.include(camera, [region])
        for start, end in tally.spans.tolist():
            sums.observe(camera, [region], start, end)
        _add_events(sums, camera, region, tally, found.kinds)
    for number, spans in report.spans.items():
        if not report.regions[number]:
            for start, end in spans.tolist():
                sums.observe(report.cameras[number], [], start, end)
    return list(report.notes.values())


class _Report:
    """The series of an output.

    Attributes:
        regions: the lines and zones of each series.
        cameras: the camera under which it is shown.
        spans: (S, 2) each: the selected time that it has observed.
        notes: a warning for some cameras.
    """

    def __init__(self, found: Findings, selection: Selection, may_have_skipped: Callable[[str, int, int], bool]):
        self._found = found
        self._selection = selection
        self._may_have_skipped = may_have_skipped
        self._events = _by_series(found.events, np.lexsort([found.events["time"], found.events["series"]]))
        self._runs = _by_series(found.runs, np.arange(len(found.runs["series"])))
        self._sources = _sources(found)
        self.notes: dict[str, str] = {}
        self.regions = self._regions()
        self.cameras = self._cameras()
        self.spans = self._spans()

    def latest_tallies(self, job_times: Mapping[str, int]) -> Iterator[tuple[int, Region, Tally]]:
        """Yield what each series has counted in the selected time and no later job has observed."""
        series, kinds = self._found.series, self._found.kinds
        # Without times, later jobs are those whose rows were stored later.
        places = {each.job: number for number, each in enumerate(series)}
        order = sorted(self.spans, key=lambda at: (job_times.get(series[at].job, 0), places[series[at].job]))
        coverages: dict[tuple[str, int, Region], Coverage] = defaultdict(Coverage)
        manifests: dict[str, set[str]] = defaultdict(set)
        for _, numbers in groupby(reversed(order), key=lambda at: series[at].job):
            own = [(at, region, self._tally(at, region, kinds)) for at in numbers for region in self.regions[at]]
            for number, region, tally in own:
                camera, manifest = self.cameras[number], series[number].manifest
                rest = coverages[camera, self._sources[number], region].rest_of(tally)
                if _seconds(rest) < _seconds(tally) / 2 and series[number].camera and manifest not in manifests[camera]:
                    self.notes[camera] = (
                        f"the camera {camera!r} has footage of the same time from {manifest or 'an upload'} and from "
                        "another manifest; only the latest job's is counted"
                    )
                if len((rest := self._selected(rest)).spans) or len(rest.times):
                    yield number, region, rest
            for number, region, tally in own:
                coverages[self.cameras[number], self._sources[number], region].add(tally)
                manifests[self.cameras[number]].add(series[number].manifest)

    def _tally(self, number: int, region: Region, kinds: Sequence[Kind]) -> Tally:
        events = self._events.get(number) or {name: values[:0] for name, values in self._found.events.items()}
        is_own = np.array([kind.region == region for kind in kinds], np.bool_)[events["kind"]]
        return Tally(self.spans[number], events["time"][is_own], events["kind"][is_own], events["dwell"][is_own])

    def _selected(self, tally: Tally) -> Tally:
        since, until = _limits(self._selection)
        spans = tally.spans[(tally.spans[:, 1] >= since) & (tally.spans[:, 0] < until)].clip(since, until)
        places = tally.places(since, until - 1)
        return Tally(spans, tally.times[places], tally.kinds[places], tally.dwell[places])

    def _regions(self) -> list[frozenset[Region]]:
        """Return the lines and zones of each series: all that any camera has shown for its task."""
        found = self._found
        of_tasks: dict[tuple[str, str], set[Region]] = defaultdict(set)
        for number, each in enumerate(found.series):
            kinds = np.unique(self._events[number]["kind"]).tolist() if number in self._events else ()
            of_tasks[each.model, each.task_digest].update(
                found.regions.get(number, ()), (found.kinds[kind].region for kind in kinds)
            )
        return [frozenset(of_tasks[each.model, each.task_digest]) for each in found.series]

    def _cameras(self) -> list[str]:
        """Return the camera of each series. Without a layout, manifests that cover the same time name it."""
        series, sources = self._found.series, self._sources
        unnamed = [number for number in self._runs if not series[number].camera]
        pairs = set(zip(*map(np.ndarray.tolist, overlapping(self._joined(unnamed))), strict=True)) if unnamed else ()
        is_shared = any(
            series[one].manifest != series[other].manifest and sources[one] != sources[other] for one, other in pairs
        )
        return [each.camera or (each.manifest or "(uploaded)" if is_shared else "") for each in series]

    def _spans(self) -> dict[int, Integers]:
        found, groups = self._found, defaultdict(list)
        for number in self._runs:
            series = found.series[number]
            groups[self.cameras[number], series.camera, series.model, self.regions[number]].append(number)
        spans: dict[int, list[list[int]]] = defaultdict(list)
        for (_, camera, _, _), numbers in groups.items():
            runs = self._joined(numbers)
            is_one_recording = np.array_equal(*overlapping(runs))
            for some in [runs] if is_one_recording else [self._runs[number] for number in numbers]:
                is_lossy = not found.with_lost_files.isdisjoint(numbers)
                for number, *span in observed(
                    some, found.breaks, is_joined=bool(camera), has_lost_files=is_lossy
                ).tolist():
                    spans[number].append(self._extended(camera, *span))
        return {number: np.array(each, np.int64) for number, each in spans.items()}

    def _extended(self, camera: str, start: int, end: int, back: int, ahead: int) -> list[int]:
        """Extend a span to the limits of the selection if it continues in rows that were not read."""
        since, until = _limits(self._selection)
        if start - back < since <= start and self._may_have_skipped(camera, start - back, since):
            start = since - 1
        if end < until <= end + ahead and self._may_have_skipped(camera, until, end + ahead):
            end = until
        return [start, end]

    def _joined(self, numbers: Sequence[int]) -> Runs:
        return {name: np.concatenate([self._runs[at][name] for at in numbers]) for name in self._found.runs}


def _limits(selection: Selection) -> tuple[int, int]:
    """Return the selected time in microseconds."""
    return int(max(selection.since * MICRO, -(2**62))), int(min(selection.until * MICRO, 2**62))


def _seconds(tally: Tally) -> float:
    return float(np.diff(tally.spans).sum()) / MICRO


def _by_series(columns: Runs, order: Integers) -> dict[int, Runs]:
    """Divide columns by their `series`, given an order that sorts them by it."""
    columns = {name: values[order] for name, values in columns.items()}
    starts = np.flatnonzero(np.diff(columns["series"], prepend=-1)).tolist()
    return {
        int(columns["series"][start]): {name: values[start:end] for name, values in columns.items()}
        for start, end in pairwise([*starts, len(order)])
    }


def _sources(found: Findings) -> list[int]:
    """Return a number for each series, which is equal for those that may have the same footage.

    A camera's name identifies its footage. Without one, two tasks must have analyzed the same file.
    """
    parents = list(range(len(found.series)))

    def root(number: int) -> int:
        while parents[number] != number:
            parents[number] = parents[parents[number]]
            number = parents[number]
        return number

    for (item, one), (next_item, other) in pairwise(sorted(found.items)):
        first, second = found.series[one], found.series[other]
        if item and item == next_item and (first.model, first.task_digest) != (second.model, second.task_digest):
            parents[root(one)] = root(other)
    return [-1 if each.camera else root(number) for number, each in enumerate(found.series)]


def _add_events(sums: PeriodSums, camera: str, region: Region, tally: Tally, kinds: Sequence[Kind]) -> None:
    keys = tally.times // (sums.step * MICRO) * len(kinds) + tally.kinds
    keys, inverse, counts = np.unique(keys, return_inverse=True, return_counts=True)
    dwells = np.bincount(inverse, tally.dwell)
    for key, count, dwell in zip(keys.tolist(), counts.tolist(), dwells.tolist(), strict=True):
        part, kind = key // len(kinds), kinds[key % len(kinds)]
        is_inward = kind.type in ("in", "enter")
        counted = region.counts_in(sums.part(camera, part * sums.step))
        add_counts(counted, kind.category, count * is_inward, count * (not is_inward), dwell)
