"""Results as JSON Lines, as files beside them, and as annotated pictures."""

from __future__ import annotations

import fcntl
import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, Self

from PIL import Image, ImageOps

from zoofleet._cli.console import escape, stderr
from zoofleet._values.pictures import annotate
from zoofleet._values.records import attachment_of, harmless_name, record_of
from zoofleet._values.results import Outcome, Result
from zoofleet.errors import FailedPreconditionError, ZoofleetError

_MAX_PICTURE_SIDE: Final = 1600
"""Annotated pictures have no longer side, in pixels: they are for looking at."""

_RAW_IN_JSON: Final = re.compile(r"[\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Characters that `json` leaves unescaped although they control terminals, end lines, or are not valid UTF-8."""


def json_line(record: dict[str, Any]) -> str:
    """Return a record as one line of JSON Lines, with its line end. It is safe to print."""
    text = json.dumps(record, ensure_ascii=False, separators=(",", ":"))
    return _RAW_IN_JSON.sub(lambda match: f"\\u{ord(match[0]):04x}", text) + "\n"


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
        if self._is_new and not self._has_begun and not os.fstat(self._file.fileno()).st_size:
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

    Args:
        folder: the folder, which is made where it is missing. An older `results.jsonl` in it is overwritten.
        picture_of: returns the path of an item's picture, or None where there is none to annotate. None to annotate
            nothing.

    Attributes:
        path: the path of `results.jsonl`.
        picture_count: number of annotated pictures written.
    """

    def __init__(self, folder: Path, picture_of: Callable[[str], Path | None] | None) -> None:
        self._folder = folder
        self._picture_of = picture_of
        self._names: set[str] = set()
        self.path = folder / "results.jsonl"
        self._file = ResultFile(self.path)
        self.picture_count = 0

    def write(self, result: Result) -> None:
        """Write one result, with the files and the picture that belong to it."""
        record = record_of(result)
        outcome = result.outcome
        name = self._name(result)
        attachment = attachment_of(outcome)
        if attachment is not None:
            key, path, data = attachment
            record[key] = self._write(path.replace("NAME", name), data)
        if self._picture_of is not None and not isinstance(outcome, ZoofleetError):
            picture = self._picture_of(result.item_id)
            if picture is not None:
                record |= self._annotated(picture, outcome, f"annotated/{name}.jpg")
        self._file.write(record)

    def close(self) -> None:
        """Close `results.jsonl`."""
        self._file.close()

    def _annotated(self, path: Path, outcome: Outcome, name: str) -> dict[str, str]:
        try:
            with Image.open(path) as file:
                image = ImageOps.exif_transpose(file).convert("RGB")  # results are in upright coordinates
            picture = annotate(outcome, image)
        except (OSError, ValueError, Image.DecompressionBombError) as error:
            return {"annotation_error": str(error)}
        picture.thumbnail((_MAX_PICTURE_SIDE, _MAX_PICTURE_SIDE))
        target = self._folder / name
        target.parent.mkdir(exist_ok=True)
        picture.save(target, quality=90)
        self.picture_count += 1
        return {"annotated": name}

    def _write(self, name: str, data: bytes) -> str:
        target = self._folder / name
        target.parent.mkdir(exist_ok=True)
        target.write_bytes(data)
        return name

    def _name(self, result: Result) -> str:
        """Return an unused file name for a result, of harmless characters: an item's id may have any."""
        base = (
            harmless_name(result.item_id) + "-" + re.sub(r"[^\w]+", "_", result.model.partition("@")[0], flags=re.ASCII)
        )
        return unused_name(base, self._names)


def unused_name(base: str, names: set[str]) -> str:
    """Return a name that is not among others, to which it is added: `base`, or `base-2` and so on."""
    name, count = base, 1
    while name in names:
        count += 1
        name = f"{base}-{count}"
    names.add(name)
    return name
