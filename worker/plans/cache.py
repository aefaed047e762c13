"""What was found about plans before, on disk, for the workers of a machine to share.

An entry is a folder, named by the hash of its key, with `entry.json` and the packages of the plan that was chosen. It
is made elsewhere and renamed into its place, so that it is there as a whole or not at all. Packages are programs: the
folder must be the user's own, and nobody else may write to it.

A file `HASH.engines` names the fastest engines of an architecture. It holds nothing that derives from weights.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import hashlib
import json
import math
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zoofleet._catalog.download import cache_dir
from zoofleet._portable import folder_problem
from zoofleet.errors import FailedPreconditionError
from zoofleet.worker.plans.candidates import FLOAT32
from zoofleet.worker.plans.trial import Trial

__all__ = ["Entry", "PlanCache"]

_FILE: Final = "entry.json"
_ENGINES: Final = ".engines"
_STAGED: Final = ".staged-"
_LOCK_POLL_SECONDS: Final = 0.2

_STALE_SECONDS: Final = 24 * 3600.0
"""Age at which what a killed worker left half made is removed, and at which a failure is no longer believed."""


@dataclass(frozen=True, slots=True)
class Entry:
    """What came of a search.

    Attributes:
        trials: what came of each rung.
        chosen: name of the fastest plan. None where none is valid and faster than EXACT.
        failure: why the search ended before its end. Empty where it did not.
        time: when the search ended, in seconds since the epoch.
    """

    trials: tuple[Trial, ...]
    chosen: str | None
    failure: str
    time: float

    @property
    def trial(self) -> Trial | None:
        """The trial of the plan that was chosen."""
        return next((trial for trial in self.trials if trial.name == self.chosen), None)

    @property
    def is_out_of_memory(self) -> bool:
        """Whether a rung ran out of memory. Such an entry serves only the search that made it."""
        return any(trial.is_out_of_memory for trial in self.trials)


class PlanCache:
    """The folder of entries, which is made where it is not there.

    Args:
        folder: its path. None for `zoofleet-plans` beside torch.hub's weight files.
        max_bytes: size above which the least recently used entries are removed. Each has a copy of its model's weights.

    Raises:
        FailedPreconditionError: the folder is not the user's own, others may write to it, or it cannot be made.
    """

    def __init__(self, folder: str | None, max_bytes: float = math.inf) -> None:
        self._max_bytes = max_bytes
        self._folder = Path(folder).expanduser() if folder else cache_dir().parent / "zoofleet-plans"
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            status = self._folder.stat()
        except OSError as error:
            raise self._unusable(error) from None
        if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise FailedPreconditionError(
                f"plan_cache is {str(self._folder)!r}, which is writable by other users; accepted: a folder owned by "
                "this user, with mode 0700"
            )

    def path(self, key: Mapping[str, Any]) -> Path:
        """Return where the entry of a key is, if there is one."""
        return self._folder / hashlib.sha256(json.dumps(key, sort_keys=True).encode()).hexdigest()[:32]

    def read(self, key: Mapping[str, Any]) -> Entry | None:
        """Return the entry of a key. None where there is none that is whole, this key's, and no failure of long ago."""
        folder = self.path(key)
        try:
            content = json.loads((folder / _FILE).read_bytes())
            trials = tuple(Trial.from_json(trial) for trial in content["trials"])
            entry = Entry(trials, content["chosen"], content["failure"], content["time"])
            files = entry.trial.packages if entry.trial else []
            intact = content["key"] == json.loads(json.dumps(key)) and (entry.chosen is None) == (entry.trial is None)
            if not intact or any(_digest(folder / name) != content["files"][name] for name in files):
                return None
            os.utime(folder)
        except (OSError, ValueError, KeyError, TypeError, AttributeError):
            return None
        is_stale = entry.failure and time.time() - entry.time > _STALE_SECONDS
        return None if is_stale or entry.is_out_of_memory else entry

    def write(self, key: Mapping[str, Any], entry: Entry, staged: Path) -> None:
        """Put an entry, whose packages are in a staging folder, into its place."""
        files = entry.trial.packages if entry.trial else []
        for path in staged.iterdir():
            if path.name not in files:
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        content = {"key": key, **dataclasses.asdict(entry), "files": {name: _digest(staged / name) for name in files}}
        (staged / _FILE).write_text(json.dumps(content, indent=1))
        place = self.path(key)
        if place.exists():
            old = self._staging()
            place.rename(old / "old")
            shutil.rmtree(old)
        staged.rename(place)
        self._evict()

    def read_engines(self, key: Mapping[str, Any]) -> dict[str, str]:
        """Return the fastest float32 engine of each region of an architecture. Empty if unknown or damaged."""
        try:
            engines = dict(json.loads(self.path(key).with_suffix(_ENGINES).read_bytes()))
        except (OSError, ValueError, TypeError):
            return {}
        return engines if all(engine in FLOAT32.engines for engine in engines.values()) else {}

    def write_engines(self, key: Mapping[str, Any], engines: Mapping[str, str]) -> None:
        """Store what `read_engines` returns."""
        with self.staged() as folder:
            (folder / _FILE).write_text(json.dumps(engines))
            (folder / _FILE).replace(self.path(key).with_suffix(_ENGINES))

    def _evict(self) -> None:
        """Remove the least recently used entries beyond the size limit. Workers that have loaded one keep it."""
        with contextlib.suppress(OSError):  # another worker is doing the same
            entries = (file.parent for file in self._folder.glob(f"[!.]*/{_FILE}"))
            total = 0
            for index, folder in enumerate(sorted(entries, key=lambda path: -path.stat().st_mtime)):
                total += sum(file.stat().st_size for file in folder.rglob("*"))
                if index and total > self._max_bytes:
                    shutil.rmtree(folder)

    @contextlib.contextmanager
    def staged(self) -> Iterator[Path]:
        """Make a folder for what will be an entry; it is removed afterwards unless it was written."""
        for old in self._folder.glob(f"{_STAGED}*"):
            with contextlib.suppress(OSError):
                if time.time() - old.stat().st_mtime > _STALE_SECONDS:
                    shutil.rmtree(old)
        folder = self._staging()
        try:
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    @contextlib.contextmanager
    def lock(self, key: Mapping[str, Any], is_stopped: Callable[[], bool]) -> Iterator[bool]:
        """Keep other workers from building what a key names. Gives False where it was stopped before that was free."""
        with self.path(key).with_suffix(".lock").open("w") as file:
            while True:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    if is_stopped():
                        yield False
                        return
                    time.sleep(_LOCK_POLL_SECONDS)
                except OSError as error:
                    raise self._unusable(error) from None
                else:
                    yield True
                    return

    def _unusable(self, error: OSError) -> FailedPreconditionError:
        return FailedPreconditionError(f"plan_cache: {folder_problem(self._folder, error, 'ZOOFLEET_PLAN_CACHE')}")

    def _staging(self) -> Path:
        return Path(tempfile.mkdtemp(prefix=_STAGED, dir=self._folder))


def _digest(path: Path) -> str:
    """Return a hash of a file, or of all files in a folder."""
    digest = hashlib.sha256()
    for each in sorted((path, *path.rglob("*"))):
        if not each.is_dir():
            with each.open("rb") as file:
                part = hashlib.file_digest(file, "sha256").hexdigest()
            digest.update(f"{each.relative_to(path)} {part}\n".encode())
    return digest.hexdigest()
