"""Counts per period as a table, CSV or JSON."""

from __future__ import annotations

import csv
import math
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, Final

import typer

from zoofleet._cli.durations import without_ago
from zoofleet._cli.listing import print_json
from zoofleet._terminal.console import counted, escape, stderr, stdout, table
from zoofleet._wire.units import parse_duration

if TYPE_CHECKING:
    from zoofleet import CountHistory

_COLUMNS: Final = (
    *("start", "end", "name", "kind", "model", "category"),
    *("in", "out", "dwell_seconds", "observed_seconds", "period_seconds"),
)
_FORMULA_SIGNS: Final = ("=", "+", "-", "@", "\t", "\r", "\n")


def parse_time(text: str, option: str, zone: tzinfo) -> datetime | None:
    """Parse an ISO 8601 date or time, which is in `zone` unless it has an offset, or a duration before now."""
    if not text:
        return None
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        try:
            if not text[-1].isalpha():  # 2026 is not meant as seconds
                raise
            return datetime.now(UTC) - timedelta(seconds=parse_duration(without_ago(text)))
        except (ValueError, OverflowError):
            raise typer.BadParameter(
                f"{text[:80]!r} is not a time; accepted: 2027-03-01, '2027-03-01 08:00', or a duration such as 7d",
                param_hint=option,
            ) from None
    return time if time.tzinfo else time.replace(tzinfo=zone)


def rows_of(history: CountHistory, *, by_category: bool) -> Iterator[dict[str, Any]]:
    """Yield a row for each period and line or zone, or for each of its categories. Unobserved counts are None."""
    has_cameras = any(region.camera for period in history.periods for region in period.regions)
    for period in history.periods:
        for region in period.regions:
            groups = [[each] for each in region.categories] if by_category else []
            for group in groups or [list(region.categories)]:
                dwell = round(sum(each.dwell_seconds for each in group), 3) if region.kind == "zone" else None
                counts = sum(each.in_count for each in group), sum(each.out_count for each in group), dwell
                values = (
                    *(period.start_time, period.end_time, region.name, region.kind, region.model or None),
                    group[0].category if groups else None,
                    *(counts if region.has_data else (None, None, None)),
                    *(round(region.observed_seconds, 3), round(period.seconds)),
                )
                row = dict(zip(_COLUMNS, values, strict=True))
                yield row | {"camera": region.camera or None} if has_cameras else row


def print_rows(history: CountHistory, zone_name: str, *, by_category: bool, as_csv: bool, as_json: bool) -> None:
    """Print counts as JSON, CSV or a table."""
    rows = list(rows_of(history, by_category=by_category))
    if as_json:
        print_json(rows)
    elif as_csv:
        print_csv(rows)
    else:
        print_table(rows, zone_name)


def print_csv(rows: list[dict[str, Any]]) -> None:
    """Print rows as CSV. An apostrophe precedes names that a spreadsheet would run as formulas."""

    def cell(value: object) -> object:
        if isinstance(value, str) and (value.startswith(_FORMULA_SIGNS) or value.lstrip().startswith(_FORMULA_SIGNS)):
            return f"'{value}"
        return value.isoformat() if isinstance(value, datetime) else value

    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(rows[0] if rows else _COLUMNS)
    writer.writerows(map(cell, row.values()) for row in rows)


def print_table(rows: list[dict[str, Any]], zone_name: str) -> None:
    """Print rows for people, with the sum of each line and zone."""
    if not rows:
        stderr().print("No counts: the camera has no line or zone, or did not exist in this range.")
        return
    headings = ["camera"] if "camera" in rows[0] else []
    result = table(escape(zone_name), *headings, "line or zone", ">in", ">out", ">observed")
    result.columns[0].no_wrap = True
    if headings:
        result.columns[1].overflow = "fold"  # the names of manifests differ at their ends
    has_shift = len({row["start"].utcoffset() for row in rows}) > 1
    sums: dict[tuple[str, ...], tuple[int, int]] = {}
    now = datetime.now(UTC)
    lines, zones = ({row["name"] for row in rows if row["kind"] == kind} for kind in ("line", "zone"))
    for row in rows:
        start = f"{row['start']:%Y-%m-%d}"
        if row["period_seconds"] <= 3600:
            start += f" {row['start']:%H:%M}" + (f" {row['start']:%z}" if has_shift else "")
        kind = row["kind"] if row["name"] in lines and row["name"] in zones else None
        name = escape(", ".join(filter(None, (row["name"], kind, row["model"], row["category"]))))
        names: tuple[str, ...] = (escape(row["camera"] or ""), name) if headings else (name,)
        if row["in"] is None:
            result.add_row(start, *names, "–", "–", "[red]no data[/]")
            continue
        share = f"{math.floor(100 * row['observed_seconds'] / row['period_seconds']) or '<1'}%"
        if row["end"] > now:
            share += " so far"
        elif share != "100%":
            share = f"[yellow]{share}[/]"
        result.add_row(start, *names, f"{row['in']:,}", f"{row['out']:,}", share)
        before = sums.get(names, (0, 0))
        sums[names] = before[0] + row["in"], before[1] + row["out"]
    for names, (in_count, out_count) in sums.items():
        result.add_row("sum", *names, f"{in_count:,}", f"{out_count:,}", "", style="bold")
    stdout().print(result)


def print_notes(history: CountHistory, zone: tzinfo) -> None:
    """Say on stderr what the periods leave out."""
    if history.expired_before is not None:
        stderr().print(f"Counts before {history.expired_before.astimezone(zone):%Y-%m-%d %H:%M} have expired.")
    if untimed := sum(each.in_count + each.out_count for each in history.untimed):
        stderr().print(
            f"The camera's totals include {counted(untimed, 'event')} that Zoofleet 0.3 counted without a time."
        )
