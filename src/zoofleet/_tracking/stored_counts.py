"""Sums the events in the rows of an output per period. This module needs pyarrow."""

from __future__ import annotations

import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
from pyarrow import compute as pc

from zoofleet._tracking.periods import MAX_INTERVAL, MICRO, TOLERANCE, Calendar, PeriodSums, no_clock_time
from zoofleet._tracking.regions import Region, add_counts
from zoofleet._tracking.runs import NO_FRAME, Breaks, Integers, Runs, merged, observed
from zoofleet._values.count_history import CountHistory
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError

__all__ = ["COLUMNS", "stored_counts"]

_TEXTS: Final = ("camera", "_manifest", "model", "task_digest", "video", "_key")
_TYPES: Final = dict.fromkeys(_TEXTS, pa.string()) | {
    "frame": pa.int64(),
    "pts": pa.float64(),
    "time": pa.timestamp("us", "UTC"),
    "gap_seconds": pa.float64(),
}
COLUMNS: Final = (*_TYPES, "error", "events", "lines", "zones", "stream", "outage")
"""The columns that are read. Any may be missing."""

_BLOCK_ROWS: Final = 1 << 16

_ORIGIN_SHIFT: Final = 123_457
"""Microseconds that move a file's start, which is usually round, away from where rounding errors change its second."""


class _Series(NamedTuple):
    """What the rows of one task on one recording have in common."""

    camera: str
    manifest: str
    model: str
    task_digest: str


def stored_counts(read: Callable[[], Iterable[pa.Table]], calendar: Calendar) -> CountHistory:
    """Return the counts in some tables, and warn about what they leave out.

    Args:
        read: yields the tables, with rows in any order. It is called again if frames failed in the middle of a file.
        calendar: the periods.

    Raises:
        FailedPreconditionError: no row has counts and a clock time.
        InvalidArgumentError: a column has the wrong type.
    """
    scan = _Scan(read(), calendar.step, Breaks(*np.zeros((2, 0), np.int64)))
    files, breaks = scan.runs["file"], scan.breaks
    if (breaks.up_to(files, scan.runs["first"]) != breaks.up_to(files, scan.runs["last"])).any():
        scan = _Scan(read(), calendar.step, breaks)
    for note in scan.notes():
        warnings.warn(note, stacklevel=3)
    cameras = _cameras(scan)
    regions = _regions(scan, cameras)
    sums = PeriodSums(calendar)
    members, failures = defaultdict(list), np.concatenate(scan.failures, axis=1)
    lost = set(failures[0, ~np.isin(failures[1], scan.runs["file"])].tolist())
    for series, number in scan.series.items():
        members[cameras[number], series.model, bool(series.camera)].append(number)
    shown = {(camera, region) for camera, own in zip(cameras, regions, strict=True) for region in own.values()}
    for camera, region in sorted(shown, key=_order):
        sums.include(camera, [region])
    for (camera, _, is_named), numbers in members.items():
        if (is_own := np.isin(scan.runs["series"], numbers)).any():
            runs = {name: values[is_own] for name, values in scan.runs.items()}
            spans = observed(runs, scan.breaks, is_joined=is_named, has_lost_files=not lost.isdisjoint(numbers))
            for number, start, end in spans:
                sums.observe(camera, regions[number].values(), start, end)
    for (number, time, kind, name, category), (count, dwell) in scan.events.items():
        region, is_inward = regions[number][_region_of(kind, name)], kind in ("in", "enter")
        counts = region.counts_in(sums.part(cameras[number], time))
        add_counts(counts, category, count * is_inward, count * (not is_inward), dwell)
    return sums.history()


class _Scan:
    """One pass over the rows.

    Args:
        tables: the rows.
        step: the seconds for which events are summed.
        known: the breaks at which runs end.

    Attributes:
        series: the number of each series.
        regions: the lines and zones that the rows of each series name.
        events: the count and dwell time, by series, time in seconds, type, name and category.
        failures: (2, N) each: the series and file of errors.
        runs: those of all frames with counts and a time.
        breaks: all breaks.
    """

    def __init__(self, tables: Iterable[pa.Table], step: int, known: Breaks) -> None:
        self.series: dict[_Series, int] = {}
        self.regions: dict[int, set[Region]] = defaultdict(set)
        self.events: dict[tuple[int, int, str, str, str], tuple[int, float]] = {}
        self.failures: list[Integers] = []
        self._step, self._known = step, known
        self._runs: list[Runs] = []
        self._breaks: list[Integers] = []
        self._untimed = self._failed = ""
        """A video without clock time, and one with an error."""
        for rows in _blocks(tables):
            try:
                self._add(rows)
            except (pa.ArrowException, KeyError, TypeError) as error:
                raise InvalidArgumentError(f"its columns are not those of results: {str(error)[:200]}") from None
        if not self._runs:
            if self._untimed:
                raise no_clock_time(self._untimed)
            raise FailedPreconditionError("it has no frame that was analyzed with a line or zone")
        self.runs = merged(*self._runs)
        self._runs.clear()
        self.breaks = Breaks(*np.concatenate(self._breaks, axis=1))

    def notes(self) -> Iterator[str]:
        """Yield what a reader of the counts must know."""
        if self._untimed:
            yield f"the counts leave out videos without a clock time, such as {self._untimed}"
        if self._failed:
            yield f"the counts leave out footage that failed, such as in {self._failed}"
        if (self.runs["beginnings"] > 1).any():
            yield "several videos have the same name and time, and their counts are added together"

    def _add(self, rows: pa.Table) -> None:
        if "stream" in rows.column_names and "outage" in rows.column_names:
            raise FailedPreconditionError("it is a live camera's; use 'zoofleet cameras counts'")
        is_wanted = _is_set(rows, "video") & (_is_set(rows, "events") | _is_set(rows, "error"))
        if not is_wanted.any():
            return
        rows = rows if is_wanted.all() else rows.filter(is_wanted)
        columns = {name: _column(rows, name) for name in _TYPES}
        columns["manifest"] = columns.pop("_manifest")
        hashes = {name: _hashes(name, columns[name]) for name in (*_Series._fields, "video", "_key")}
        series = self._series_of(columns, np.bitwise_xor.reduce([hashes[name] for name in _Series._fields]))
        files = hashes["manifest"] ^ hashes["model"] ^ hashes["video"]
        frames, times = _numbers(columns["frame"]).clip(0, NO_FRAME), _numbers(columns["time"].cast(pa.int64()))
        is_failed, is_timed = _is_set(rows, "error"), _is_set(rows, "time")
        is_break, is_counted = is_failed | (_numbers(columns["gap_seconds"]) > 0), is_timed & ~is_failed
        self._breaks.append(np.stack([files[is_break], frames[is_break]]))
        self.failures.append(np.stack([series[is_failed], files[is_failed]]))
        self._failed = self._failed or _first(columns["video"], is_failed)
        self._untimed = self._untimed or _first(columns["video"], ~is_failed & ~is_timed)
        if not is_counted.any():
            return
        origins = (times - _numbers(columns["pts"]) * MICRO + _ORIGIN_SHIFT) // MICRO
        runs = {
            "series": series,
            "file": files,
            "copy": hashes["_key"] ^ origins.astype(np.int64),
            "piece": self._known.up_to(files, frames),
            "hour": times // MAX_INTERVAL,
            "start": times,
            "end": times,
            "first": frames,
            "last": frames,
            "first_event": np.where(_has_items(rows, "events"), frames, NO_FRAME),
            "first_total": np.where(_has_items(rows, "lines") | _has_items(rows, "zones"), frames, NO_FRAME),
            "count": np.ones_like(frames),
            "beginnings": (frames == 0).astype(np.int64),
            "states_gap": _is_set(rows, "gap_seconds"),
        }
        self._runs.append(merged({name: values[is_counted] for name, values in runs.items()}))
        if sum(len(each["file"]) for each in self._runs) > 2 * len(self._runs[0]["file"]) + _BLOCK_ROWS:
            self._runs = [merged(*self._runs)]
        self._add_regions(rows, series)
        self._add_events(rows["events"].filter(is_counted), series[is_counted], times[is_counted])

    def _series_of(self, columns: Mapping[str, pa.Array], hashes: Integers) -> Integers:
        """Return the number of each row's series, given its hash."""
        _, places, inverse = np.unique(hashes, return_index=True, return_inverse=True)
        found = zip(*(columns[name].take(places).fill_null("").to_pylist() for name in _Series._fields), strict=True)
        return np.array([self.series.setdefault(_Series(*each), len(self.series)) for each in found]).take(inverse)

    def _add_regions(self, rows: pa.Table, series: Integers) -> None:
        for column in ("lines", "zones"):
            names = pc.struct_field(pc.list_flatten(rows[column]), "name").fill_null("")
            pairs = pa.table({"series": series[_numbers(pc.list_parent_indices(rows[column]))], "name": names})
            for each in pairs.group_by(pairs.column_names, use_threads=False).aggregate([]).to_pylist():
                self.regions[each["series"]].add(Region(each["name"], column == "zones"))

    def _add_events(self, lists: pa.ChunkedArray, series: Integers, times: Integers) -> None:
        events, places = pc.list_flatten(lists), _numbers(pc.list_parent_indices(lists))
        keys = {"series": series[places], "time": times[places] // (self._step * MICRO) * self._step}
        keys |= {name: pc.struct_field(events, name).fill_null("") for name in ("type", "name", "category")}
        table = pa.table(keys | {"dwell": pc.struct_field(events, "dwell_seconds").fill_null(0)})
        sums = table.group_by(list(keys), use_threads=False).aggregate([("dwell", "count"), ("dwell", "sum")])
        for each in sums.to_pylist():
            key = each["series"], each["time"], each["type"], each["name"], each["category"]
            count, dwell = self.events.get(key, (0, 0.0))
            self.events[key] = count + each["dwell_count"], dwell + each["dwell_sum"]
            self.regions[each["series"]].add(_region_of(each["type"], each["name"]))


def _cameras(scan: _Scan) -> list[str]:
    """Return the camera of each series. Manifests that cover the same time cannot be one camera, so they name it."""
    all_series, order = list(scan.series), scan.runs["start"].argsort()
    latest: dict[tuple[str, str], tuple[int, str]] = {}  # the end of a camera's runs so far, and its manifest
    shared = set()
    for number, start, end in zip(
        *(scan.runs[name][order].tolist() for name in ("series", "start", "end")), strict=True
    ):
        series = all_series[number]
        reached, manifest = latest.get((series.camera, series.model), (start, ""))
        if start < reached - TOLERANCE and manifest != series.manifest:
            shared.add(series.camera)
        if end >= reached:
            latest[series.camera, series.model] = end, series.manifest
    return [
        f"{each.camera} {each.manifest or '(uploaded)'}".lstrip() if each.camera in shared else each.camera
        for each in scan.series
    ]


def _regions(scan: _Scan, cameras: list[str]) -> list[dict[Region, Region]]:
    """Return the lines and zones of each series, and how each is shown: with its model if several have its name."""
    of_tasks: dict[tuple[str, str], set[Region]] = defaultdict(set)
    for series, number in scan.series.items():
        of_tasks[series.model, series.task_digest] |= scan.regions[number]
    found = [(cameras[at], each.model, of_tasks[each.model, each.task_digest]) for each, at in scan.series.items()]
    users = {(camera, region, model) for camera, model, regions in found for region in regions}
    uses = Counter((camera, region) for camera, region, _ in users)
    return [
        {region: region._replace(model=model if uses[camera, region] > 1 else "") for region in regions}
        for camera, model, regions in found
    ]


def _order(pair: tuple[str, Region]) -> tuple[str, bool, str]:
    _, region = pair
    return region.model, region.is_zone, region.name


def _region_of(kind: str, name: str) -> Region:
    return Region(name, is_zone=kind in ("enter", "exit"))


def _blocks(tables: Iterable[pa.Table]) -> Iterator[pa.Table]:
    """Join small tables, because each one has a fixed cost."""
    held: list[pa.Table] = []
    count = 0
    for table in filter(len, tables):
        if held and (count >= _BLOCK_ROWS or table.schema != held[0].schema):
            yield pa.concat_tables(held).combine_chunks()
            held, count = [], 0
        held.append(table)
        count += len(table)
    if held:
        yield pa.concat_tables(held).combine_chunks()


def _column(rows: pa.Table, name: str) -> pa.Array:
    if name not in rows.column_names:
        return pa.nulls(len(rows), _TYPES[name])
    return rows[name].cast(_TYPES[name]).combine_chunks()


def _is_set(rows: pa.Table, name: str) -> Any:
    return rows[name].is_valid().to_numpy() if name in rows.column_names else np.zeros(len(rows), bool)


def _has_items(rows: pa.Table, name: str) -> Any:
    return _numbers(pc.list_value_length(rows[name])) > 0


def _numbers(values: pa.Array) -> Any:
    return values.fill_null(0).to_numpy()


def _first(texts: pa.Array, mask: Any) -> str:
    return str(texts[mask.argmax()].as_py()) if mask.any() else ""


def _hashes(column: str, texts: pa.Array) -> Integers:
    encoded = texts.fill_null("").dictionary_encode()
    hashes = np.array([hash(column + text) for text in encoded.dictionary.to_pylist()], np.int64)
    return hashes.take(np.asarray(encoded.indices))
