"""Results as JSON Lines, as files beside them, and as annotated pictures."""

from __future__ import annotations

import math
import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from zoofleet._cli.console import notice, stderr
from zoofleet._media.image.images import decode_image
from zoofleet._outputs.records import attachment_of, record_of
from zoofleet._outputs.updates.identity import needs_by_source
from zoofleet._outputs.updates.merged_results import FolderResults
from zoofleet._outputs.updates.result_file import naming
from zoofleet._values.pictures import annotate
from zoofleet._values.results import Classification, Outcome, Result
from zoofleet._wire.sources import LocalSources
from zoofleet.errors import ZoofleetError

_MAX_PICTURE_SIDE: Final = 1600
"""Annotated pictures have no longer side, in pixels: they are for looking at."""

_MIN_PICTURE_SIDE: Final = 720
"""Large JPEGs are decoded at a reduced scale for drawing, down to this shorter side in pixels."""

_MIN_THUMBNAIL_SIDE: Final = 160
"""The same for classifications, which mark nothing in the image, and whose models can cost less than drawing."""

_DRAWING_THREADS: Final = min(os.cpu_count() or 1, 4)


class ResultWriter:
    """Writes results under a folder: `results.jsonl`, `label_maps/`, `flows/`, `annotated/`.

    Images are drawn in the background, at a low CPU priority, so that they do not slow workers on the same machine.
    Records keep their order, and each is written once its image is.

    Args:
        folder: the folder, which is created if it is missing.
        picture_of: returns the path of an item's image, or None if there is none to annotate. None to annotate nothing.
        files: the files of each item by its id, if the ids are their paths. The record of a pair names both.
        merges: keep the earlier results, and their files, that no new one replaces.
        picture_limit: the maximum number of results to annotate. None for all.

    Attributes:
        file: `results.jsonl`.
        picture_count: number of annotated images written.
        undrawn_count: number of results that were not annotated because of the limit.
    """

    def __init__(
        self,
        folder: Path,
        picture_of: Callable[[str], Path | None] | None,
        files: Mapping[str, Sequence[str]] | None = None,
        *,
        merges: bool = False,
        picture_limit: int | None = None,
    ) -> None:
        self._pictures_left = math.inf if picture_limit is None else picture_limit
        self._picture_of = picture_of
        self._files = files or {}
        self._sources = LocalSources()
        self.file = FolderResults(folder, merges=merges, notify=notice)
        self.picture_count = 0
        self.undrawn_count = 0
        self._drawing = ThreadPoolExecutor(_DRAWING_THREADS, "draw", _lower_priority)
        self._waiting: deque[tuple[dict[str, Any], Future[dict[str, str]] | None]] = deque()

    def write(self, result: Result, manifest: str = "") -> None:
        """Write one result, with the files and the annotated image that belong to it.

        Args:
            result: the result.
            manifest: the job's manifest, which an error without a source names instead.
        """
        self.file.begin()
        files = self._files.get(result.item_id, ())
        result = located(result, result.item_id, files, self._sources)
        record = record_of(result)
        if len(files) > 1:
            record["files"] = files
        outcome, drawn = result.outcome, None
        if isinstance(outcome, ZoofleetError):
            if manifest and not result.source:
                record["manifest"] = manifest
        else:
            attachment = attachment_of(outcome)
            picture = self._next_picture(result.item_id)
            patterns = ([attachment[1]] if attachment else []) + (["annotated/NAME.jpg"] if picture else [])
            paths = self.file.new_files(result.item_id, result.model, *patterns) if patterns else []
            if attachment is not None:
                with naming(paths[0]):
                    paths[0].write_bytes(attachment[2])
                record[attachment[0]] = name_in_record(paths[0])
            if picture is not None:
                drawn = self._drawing.submit(_annotated, picture, outcome, paths[-1])
        self._waiting.append((record, drawn))
        self.flush(keep=2 * _DRAWING_THREADS)

    def _next_picture(self, item_id: str) -> Path | None:
        """Return the image to draw a result on, and count it against the limit."""
        picture = self._picture_of(item_id) if self._picture_of is not None else None
        if picture is None:
            return None
        if not self._pictures_left:
            self.undrawn_count += 1
            return None
        self._pictures_left -= 1
        return picture

    def flush(self, keep: int = 0) -> None:
        """Write the records that are ready, and wait for images until at most `keep` records remain."""
        while self._waiting:
            record, drawn = self._waiting[0]
            if drawn is not None and not drawn.done() and len(self._waiting) <= keep:
                return
            fields = {} if drawn is None else drawn.result()
            self._waiting.popleft()
            self.picture_count += "annotated" in fields
            self.file.write(record | fields)

    def close(self) -> None:
        """Write the remaining records, and close `results.jsonl`."""
        with self.file, self._drawing:
            self.flush()
        if self.file.warning:
            stderr().print(f"[yellow]warning:[/] {self.file.warning}", soft_wrap=True)


def located(result: Result, item_id: str, paths: Sequence[str], sources: LocalSources) -> Result:
    """Return a result with the identity of its local files, which errors lack if the item never reached a worker."""
    if not paths or not (result.source or result.error):
        return result
    source = result.source or " ".join(map(sources.uri, paths))
    by_source = needs_by_source(item_id, source)
    if (source, by_source) == (result.source, result.by_source):
        return result
    return replace(result, source=source, by_source=by_source)


def name_in_record(path: Path) -> str:
    """Return how a record names one of its files."""
    return f"{path.parent.name}/{path.name}"


@contextmanager
def closed_on_sigterm(writer: ResultWriter) -> Iterator[ResultWriter]:
    """Close a writer after the block. SIGTERM ends the block, and ends the process only once the results are merged."""
    is_terminated = False

    def terminate(*_: object) -> None:
        nonlocal is_terminated
        is_terminated = True
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        raise SystemExit(128 + signal.SIGTERM)

    handles = threading.current_thread() is threading.main_thread()
    handles = handles and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    if handles:
        signal.signal(signal.SIGTERM, terminate)
    try:
        with closing(writer):
            yield writer
    finally:
        if handles:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if is_terminated:
            signal.raise_signal(signal.SIGTERM)


def _annotated(path: Path, outcome: Outcome, target: Path) -> dict[str, str]:
    side = _MIN_THUMBNAIL_SIDE if isinstance(outcome, Classification) else _MIN_PICTURE_SIDE
    try:
        # No pixel limit: a worker has accepted the image.
        image = decode_image(path.read_bytes(), sys.maxsize, reduce_to=(2 * _MAX_PICTURE_SIDE) ** 2, min_side=side)
        picture = annotate(outcome, image)
    except (OSError, ValueError, ZoofleetError) as error:
        return {"annotation_error": str(error)}
    picture.thumbnail((_MAX_PICTURE_SIDE, _MAX_PICTURE_SIDE))
    with naming(target):
        picture.save(target, quality=90)
    return {"annotated": name_in_record(target)}


def _lower_priority() -> None:
    if sys.platform == "linux":  # elsewhere this would apply to the whole process, not to the thread
        with suppress(OSError):
            os.nice(10)
