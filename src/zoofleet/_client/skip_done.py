"""The client's part of `skip_done`: identifies local files, and skips those that local outputs have finished."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO

from zoofleet._formats.done_items import DoneItems
from zoofleet._formats.earlier_outputs import read_output
from zoofleet._wire.sources import Identity, LocalSources
from zoofleet.errors import InvalidArgumentError, NotFoundError
from zoofleet.v1 import vision_pb2


def split_outputs(outputs: Sequence[str | os.PathLike[str]], *, on_scheduler: bool) -> tuple[list[str], list[Path]]:
    """Return the URIs that the scheduler reads, and the paths that the client reads: none if `on_scheduler`."""
    if isinstance(outputs, str | os.PathLike):
        raise InvalidArgumentError(f"skip_done is a single path, {os.fspath(outputs)!r}; accepted: a list")
    uris = [each for each in outputs if isinstance(each, str) and "://" in each]
    paths = [Path(os.path.abspath(Path(each).expanduser())) for each in outputs if each not in uris]  # noqa: PTH100
    return ([*uris, *(path.as_uri() for path in paths)], []) if on_scheduler else (uris, paths)


def read_done(paths: Sequence[Path], tasks: Sequence[vision_pb2.Task]) -> DoneItems:
    """Read local outputs, or raise as `read_output` does. This blocks."""
    return DoneItems(tasks, [read_output(str(path), _open, repr(str(path))) for path in paths])


def _open(path: str) -> BinaryIO:
    try:
        return Path(path).open("rb")
    except (FileNotFoundError, NotADirectoryError):
        raise NotFoundError(path) from None
    except (OSError, ValueError) as error:
        raise InvalidArgumentError(str(error)) from None


class Skipper:
    """Decides on the items of one upload.

    Args:
        done: what local outputs have finished; None to skip nothing.

    Attributes:
        files: identifies local files.
        counts: the skipped items by reason.
    """

    def __init__(self, done: DoneItems | None) -> None:
        self.done = done
        self.files = LocalSources()
        self.counts: Counter[str] = Counter()

    def skips(self, item_id: str, identity: Identity) -> bool:
        """Return whether an item is done, and count it if so. The arguments are those of `DoneItems.reason`."""
        reason = None if self.done is None else self.done.reason(item_id, *identity)
        if reason is not None:
            self.counts[reason] += 1
        return reason is not None
