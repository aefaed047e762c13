"""Reads which results an earlier output has: a job's output folder, or the `--out` folder of a command."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from typing import BinaryIO, Final

from zoofleet._formats.delta_copy import Lister
from zoofleet._formats.delta_log import has_table, read_entries
from zoofleet._formats.guard import UNLIMITED, Guard
from zoofleet._formats.identity import Entry
from zoofleet._formats.json_lines import JsonLines
from zoofleet._formats.registry import FORMATS, format_of
from zoofleet._formats.whole_videos import whole_results
from zoofleet.errors import (
    AlreadyExistsError,
    FailedPreconditionError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
)

RESULTS_FILE: Final = "results.jsonl"
VIDEOS_FOLDER: Final = "_videos"
"""The subfolder of an output that `submit` gives to the videos among its images."""

OUTPUT_MARKS: Final = (RESULTS_FILE, "_job.json", "manifest.json")
"""A folder that a glob matches is an output if it has one of these files."""

_FORMAT_VERSION: Final = 1
"""The newest `format_version` of `manifest.json` that this module understands."""

_MAX_MANIFEST_BYTES: Final = 1 << 29

Opener = Callable[[str], BinaryIO]
"""Opens a path or URI. It raises NotFoundError if there is no such file, and otherwise only errors of Zoofleet."""


def read_output(
    location: str, opener: Opener, shown: str, guard: Guard = UNLIMITED, lister: Lister = lambda _: ()
) -> Iterator[Entry]:
    """Yield the results of an output.

    Args:
        location: the path or URI of the folder, or of a JSON Lines file of results.
        opener: opens its files.
        shown: the location as messages show it.
        guard: limits the memory.
        lister: lists the files under `location`, to find the checkpoints of a table.

    Raises:
        NotFoundError: there is no output, or one of its parts is missing.
        InvalidArgumentError: the output is damaged, or in COCO's format.
        FailedPreconditionError: it needs pyarrow or a newer version of Zoofleet.
        ZoofleetError: what `opener` and its files raise.
    """
    folder = location.rstrip("/")

    def in_folder(name: str) -> BinaryIO:
        return opener(f"{folder}/{name}")

    try:
        if not location.endswith(".jsonl") and has_table(in_folder, lister):
            yield from read_entries(in_folder, lister, guard)
            return
        lines = _find(opener, folder if location.endswith(".jsonl") else f"{folder}/{RESULTS_FILE}")
        if lines is not None:
            with lines:
                yield from whole_results(JsonLines().read(lines, RESULTS_FILE), in_order=True, guard=guard)
        jobs = [each for each in (folder, f"{folder}/{VIDEOS_FOLDER}") if _has_job_output(opener, each)]
        if lines is None and not jobs:
            raise NotFoundError(f"it has no {RESULTS_FILE} or manifest.json")
        for each in jobs:
            yield from _read_parts(opener, each)
    except (
        NotFoundError,
        InvalidArgumentError,
        FailedPreconditionError,
        PermissionDeniedError,
        AlreadyExistsError,
    ) as error:
        raise type(error)(f"cannot read the earlier output {shown} (--skip-done): {error}") from None


def _find(opener: Opener, location: str) -> BinaryIO | None:
    try:
        return opener(location)
    except NotFoundError:
        return None


def _has_job_output(opener: Opener, folder: str) -> bool:
    for name in ("manifest.json", "_job.json"):
        with suppress(NotFoundError), opener(f"{folder}/{name}"):
            return True
    return False


def _read_parts(opener: Opener, folder: str) -> Iterator[Entry]:
    file = _find(opener, f"{folder}/manifest.json")
    if file is None:
        # The job has not finished, so any of a video's segments may be missing.
        yield from (entry for entry in _read_unlisted_parts(opener, folder) if entry.frame is None)
        return
    with file:
        parts = listed_parts(file.read(_MAX_MANIFEST_BYTES))
    for name, expected in parts:
        if (file := _find(opener, f"{folder}/{name}")) is None:
            raise NotFoundError(f"{name} is missing")
        found = 0
        for entry in _read_part(file, name):
            found += 1
            yield entry
        if found != expected:
            raise InvalidArgumentError(f"{name} has {found} results, but manifest.json lists {expected}")


def listed_parts(data: bytes) -> list[tuple[str, int]]:
    """Return the name and result count of each part in a `manifest.json`, or raise as `read_output` does."""
    try:
        manifest = json.loads(data)
        if (version := manifest.get("format_version", 1)) > _FORMAT_VERSION:
            raise FailedPreconditionError(f"it has format version {version}; upgrade Zoofleet")
        return [(part["name"].rpartition("/")[2], int(part["result_count"])) for part in manifest["parts"]]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError):
        raise InvalidArgumentError("manifest.json is damaged, or is not that of a job's output") from None


def _read_unlisted_parts(opener: Opener, folder: str) -> Iterator[Entry]:
    for number in count():
        for name in (each.part_names(number)[0] for each in FORMATS.values()):
            if (file := _find(opener, f"{folder}/{name}")) is not None:
                yield from _read_part(file, name)
                break
        else:
            return


def _read_part(file: BinaryIO, name: str) -> Iterator[Entry]:
    with file:
        yield from format_of(name).read(file, name)
