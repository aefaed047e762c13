"""Results as JSON Lines, as files beside them, and as annotated pictures."""

from __future__ import annotations

import fcntl
import os
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, Self

from zoofleet._cli.console import escape, stderr
from zoofleet._formats.earlier_outputs import RESULTS_FILE
from zoofleet._formats.json_lines import json_line
from zoofleet._formats.records import attachment_of, harmless_name, record_of
from zoofleet._media.discovery import RESULT_FOLDERS
from zoofleet._media.image.images import decode_image
from zoofleet._values.pictures import annotate
from zoofleet._values.results import Outcome, Result
from zoofleet.errors import FailedPreconditionError, ZoofleetError

_MAX_PICTURE_SIDE: Final = 1600
"""Annotated pictures have no longer side, in pixels: they are for looking at."""

_MIN_PICTURE_SIDE: Final = 720
"""Large JPEGs are decoded at a reduced scale for drawing, down to this shorter side in pixels."""

_DRAWING_THREADS: Final = min(os.cpu_count() or 1, 4)


class ResultFile:
    """A JSON Lines file that one run writes at a time. Use it as a context manager.

    The file is locked at once, but earlier content is replaced only by the first record or by `begin`, with a notice
    on standard error. A run that fails before that leaves the file as it was. Hold the lock while writing related
    files too, such as an annotated video.

    Args:
        path: the file. Missing folders are created.
        append: keep earlier content and flush each record, as live sources need.

    Raises:
        FailedPreconditionError: another run is writing the file.
        OSError: the file cannot be opened for writing.
    """

    def __init__(self, path: Path, *, append: bool = False) -> None:
        self.path = path
        self._append = append
        self._has_begun = False
        path.parent.mkdir(parents=True, exist_ok=True)
        self._is_new = not os.path.lexists(path)
        self._file = _open_locked(path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def has_earlier(self) -> bool:
        """Whether the file has content of an earlier run that this one has not touched."""
        return not self._has_begun and os.fstat(self._file.fileno()).st_size > 0

    def begin(self) -> None:
        """Replace earlier content now. Call this after a successful run that may have written no record."""
        if self._has_begun:
            return
        self._has_begun = True
        descriptor = self._file.fileno()
        size = os.fstat(descriptor).st_size
        if size and self._append:
            stderr().print(f"Appending to {escape(str(self.path))}", soft_wrap=True)
            if os.pread(descriptor, 1, size - 1) != b"\n":  # the last run was killed in mid-line
                self._file.write(b"\n")
        elif size:
            stderr().print(f"[yellow]Replacing the earlier results in {escape(str(self.path))}[/]", soft_wrap=True)
            self._file.truncate(0)

    def write(self, record: dict[str, Any]) -> None:
        """Write a record as one line.

        Raises:
            OSError: the write failed, for example on a full disk. The message names the file.
        """
        with _naming(self.path):
            self.begin()
            self._file.write(json_line(record).encode())
            if self._append:
                self._file.flush()

    def close(self) -> None:
        """Flush the file and release the lock. A file that this run created and never began is removed."""
        if self._file.closed:
            return
        if self._is_new and not self._has_begun and not self.has_earlier:
            self.path.unlink(missing_ok=True)
        with _naming(self.path):
            self._file.close()


def _open_locked(path: Path) -> BinaryIO:
    """Open a file for appending, with an exclusive lock that also ends when the process is killed."""
    while True:
        file = path.open("a+b")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.close()
            raise FailedPreconditionError(
                f"another run is writing {path}; wait for it, or choose a different folder with --out"
            ) from None
        except OSError:
            return file  # some network file systems have no locks
        # The previous holder may have removed the file between our open and our lock.
        with suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(file.fileno()), path.stat()):
                return file
        file.close()


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Add the file's name to errors of writes, which lack it."""
    try:
        yield
    except OSError as error:
        if error.errno is not None and error.filename is None:
            error.filename = str(path)
        raise


class ResultWriter:
    """Writes results under a folder: `results.jsonl`, `label_maps/`, `flows/`, `annotated/`.

    Images are drawn in the background, at a low CPU priority, so that they do not slow workers on the same machine.
    Records keep their order, and each is written once its image is.

    Args:
        folder: the folder, which is created if it is missing. `results.jsonl` in it is a `ResultFile`.
        picture_of: returns the path of an item's image, or None if there is none to annotate. None to annotate nothing.
        files: the files of each item by its id. The record of a pair names both.
        merged: the open `results.jsonl`, if earlier results and their files are kept.

    Attributes:
        file: `results.jsonl`.
        picture_count: number of annotated images written.
    """

    def __init__(
        self,
        folder: Path,
        picture_of: Callable[[str], Path | None] | None,
        files: Mapping[str, Sequence[str]] | None = None,
        merged: ResultFile | None = None,
    ) -> None:
        self._folder = folder
        self._picture_of = picture_of
        self._files = files or {}
        kept = (path.stem for name in RESULT_FOLDERS for path in (folder / name).glob("*")) if merged else ()
        self._names = FileNames(kept)
        self.file = merged or ResultFile(folder / RESULTS_FILE)
        self.picture_count = 0
        self._drawing = ThreadPoolExecutor(_DRAWING_THREADS, "draw", _lower_priority)
        self._waiting: deque[tuple[dict[str, Any], Future[dict[str, str]] | None]] = deque()

    def write(self, result: Result) -> None:
        """Write one result, with the files and the annotated image that belong to it."""
        self.file.begin()
        record = record_of(result)
        if len(files := self._files.get(result.item_id, ())) > 1:
            record["files"] = files
        outcome, drawn = result.outcome, None
        if not isinstance(outcome, ZoofleetError):
            attachment = attachment_of(outcome)
            picture = self._picture_of(result.item_id) if self._picture_of is not None else None
            name = self._names.new(result.item_id, result.model) if attachment or picture else ""
            if attachment is not None:
                key, path, data = attachment
                record[key] = self._write(path.replace("NAME", name), data)
            if picture is not None:
                drawn = self._drawing.submit(self._annotated, picture, outcome, f"annotated/{name}.jpg")
        self._waiting.append((record, drawn))
        self.flush(keep=2 * _DRAWING_THREADS)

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

    def _annotated(self, path: Path, outcome: Outcome, name: str) -> dict[str, str]:
        try:
            # No pixel limit: a worker has accepted the image.
            image = decode_image(
                path.read_bytes(), sys.maxsize, reduce_to=(2 * _MAX_PICTURE_SIDE) ** 2, min_side=_MIN_PICTURE_SIDE
            )
            picture = annotate(outcome, image)
        except (OSError, ValueError, ZoofleetError) as error:
            return {"annotation_error": str(error)}
        picture.thumbnail((_MAX_PICTURE_SIDE, _MAX_PICTURE_SIDE))
        target = self._folder / name
        target.parent.mkdir(exist_ok=True)
        with _naming(target):
            picture.save(target, quality=90)
        return {"annotated": name}

    def _write(self, name: str, data: bytes) -> str:
        target = self._folder / name
        target.parent.mkdir(exist_ok=True)
        with _naming(target):
            target.write_bytes(data)
        return name


def _lower_priority() -> None:
    if sys.platform == "linux":  # elsewhere this would apply to the whole process, not to the thread
        with suppress(OSError):
            os.nice(10)


class FileNames:
    """Gives out file names that are safe and differ from each other and from those `taken`, in constant time each."""

    def __init__(self, taken: Iterable[str] = ()) -> None:
        self._counts = dict.fromkeys(taken, 1)

    def new(self, item_id: str, model: str) -> str:
        """Return a name without a suffix for a result, such as `photos_cat-resnet50`.

        It is in ASCII. If that name is taken, it keeps the letters of all scripts; if that one is too, it is numbered.
        """
        builder = re.sub(r"\W+", "_", model.partition("@")[0], flags=re.ASCII)
        name = f"{harmless_name(item_id)}-{builder}"
        if name in self._counts:
            name = f"{harmless_name(item_id, ascii_only=False)}-{builder}"
        base = name
        while name in self._counts:
            self._counts[base] += 1
            name = f"{base}-{self._counts[base]}"
        self._counts[name] = 1
        return name
