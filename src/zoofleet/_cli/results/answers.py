"""Prints what the models found: the answers for a few items, or counts per class for many.

All of it goes to standard error, because scripts parse the summary on standard output.
"""

from __future__ import annotations

import json
import os
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final

import orjson

from zoofleet import Classify, ClassifyClip, Client, Detect
from zoofleet._outputs.base import Record
from zoofleet._outputs.records import frame_rows, record_of
from zoofleet._outputs.updates.earlier_outputs import RESULTS_FILE
from zoofleet._portable import path_of
from zoofleet._terminal.console import counted, escape, notice, stderr
from zoofleet.errors import ZoofleetError

_FEW_ITEMS: Final = 10
_SHOWN_CLASSES: Final = 15
_BEST_CLASSES: Final = 3

_DOWNLOADED_RESULTS: Final = 2000
"""Results that are read back from a job whose output the cluster has written."""

_COUNTED: Final = {"classify": "Top class of", "detect": "Objects in", "segment": "Classes in"}


@dataclass(slots=True)
class _Group:
    """The successes of one model on items, or on frames."""

    size: int = 0
    empty: int = 0
    first: list[Record] = field(default_factory=list)
    classes: Counter[str] = field(default_factory=Counter)


class Answers:
    """Summarizes results in memory that does not grow with their number."""

    def __init__(self) -> None:
        self._groups: dict[tuple[str, str, str], _Group] = defaultdict(_Group)

    def add(self, record: Record) -> None:
        """Take the record of an item, or of one model on a frame. Errors are reported elsewhere."""
        if not (task := record.get("task")):
            return
        noun = "item" if record.get("item") else "frame"
        group = self._groups[record.get("model_name") or record["model"], task, noun]
        group.size += 1
        if group.size <= _FEW_ITEMS:
            group.first.append(record)
        names = _classes(record)
        group.empty += not names
        for name in names:
            group.classes[name] += 1

    def print(self, *, is_partial: bool = False) -> None:
        """Print the summary, under each model's name if there are several. With `is_partial`, more results exist."""
        for (model, task, noun), group in sorted(self._groups.items()):
            lines = list(_lines(group, task, noun, "the first " if is_partial else ""))
            if lines and len({name for name, _, _ in self._groups}) > 1:
                stderr().print(f"[bold]{escape(model)}[/]", soft_wrap=True)
            for line in lines:
                stderr().print(escape(line), soft_wrap=True)


def _lines(group: _Group, task: str, noun: str, scope: str) -> Iterator[str]:
    if noun == "item" and group.size <= _FEW_ITEMS:
        for record in sorted(group.first, key=lambda each: str(each["item"])):
            if answer := _answer(record):
                yield f"{path_of(str(record['item']))}: {answer}"
    elif group.classes or task == "detect":
        empty = f"; none in {counted(group.empty, noun)}" if group.classes and group.empty else ""
        yield f"{_COUNTED[task]} {scope}{counted(group.size, noun)}: {_listed(group.classes) or 'none'}{empty}"


def _classes(record: Record) -> list[str]:
    names = list(record.get("categories") or record.get("pixels") or ())
    return names[:1] if record["task"] == "classify" else names


def _answer(record: Record) -> str:
    if record["task"] == "detect":
        return _listed(Counter(_classes(record))) or "no objects"
    if record["task"] == "estimate_flow":
        return f"mean motion {record['mean_speed']:.1f} pixels"
    shares = list(zip(record.get("categories") or (), record.get("scores") or (), strict=False))
    if pixels := Counter(record.get("pixels") or {}):
        shares = [(name, count / pixels.total()) for name, count in pixels.most_common()]
    return ", ".join(f"{name} ({share:.0%})" for name, share in shares[:_BEST_CLASSES])


def _listed(classes: Counter[str]) -> str:
    ranked = sorted(classes.items(), key=lambda each: (-each[1], each[0]))
    texts = [
        f"{count} of class {name}" if name[:1].isdigit() else f"{count} {name}"
        for name, count in ranked[:_SHOWN_CLASSES]
    ]
    if others := ranked[_SHOWN_CLASSES:]:
        texts.append(f"and {sum(count for _, count in others)} of other classes")
    return ", ".join(texts)


def print_folder_answers(folder: Path, items: Collection[str] = ()) -> None:
    """Print the answers in an `--out` folder, only for `items` if given, and mention the pictures of other runs."""
    answers, pictures = Answers(), set()
    with suppress(OSError):
        pictures = {f"annotated/{name}" for name in os.listdir(folder / "annotated")}  # noqa: PTH208 - faster
    with (folder / RESULTS_FILE).open("rb") as file:
        for line in file:
            with suppress(ValueError, KeyError, TypeError, AttributeError):  # another tool may have added the line
                record = _without_embedding(line)
                pictures.discard(record.get("annotated", ""))
                for result in record.get("results") or [record]:
                    if not items or "item" not in result or result["item"] in items:
                        answers.add(result)
    answers.print()
    if others := [name for name in pictures if name.endswith((".jpg", ".mp4"))]:
        notice(
            f"{folder / 'annotated'} also has {counted(len(others), 'picture')} from earlier runs, such as "
            f"{Path(min(others)).name}; {RESULTS_FILE} names the current ones."
        )


def _without_embedding(line: bytes) -> Record:
    """Parse a line, except for the numbers that would take most of the time."""
    before, key, rest = line.partition(b',"embedding":[')
    try:
        return dict(orjson.loads(before + key + rest[rest.find(b"]") :]))
    except orjson.JSONDecodeError:  # it rejects undecodable file names
        return dict(json.loads(line))


def print_job_answers(client: Client, name: str) -> None:
    """Print the answers in the first results of a job, if the cluster has kept them besides its output."""
    answers = Answers()
    with suppress(ZoofleetError):
        job = client.get_job(name)
        are_small = all(isinstance(task, Classify | ClassifyClip | Detect) for task in job.tasks)
        if not are_small and (job.of_videos or job.committed_count > _FEW_ITEMS):
            return
        if job.of_videos:
            records = (row for frame in client.read_video_results(name) for row in frame_rows(frame, arrays=True))
        else:
            records = (record_of(result, arrays=True) for result in client.read_results(name))
        for record in islice(records, _DOWNLOADED_RESULTS):
            answers.add(record)
        answers.print(is_partial=next(records, None) is not None)
