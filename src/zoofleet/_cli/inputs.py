"""The files of `zoofleet submit`: which ones become items, and how they reach the cluster."""

from __future__ import annotations

import json
import os
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from glob import has_magic
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import typer

from zoofleet import ClassifyClip, EstimateFlow, Item, Task
from zoofleet._cli.results.video_jobs import names_videos
from zoofleet._client.items import item_ids
from zoofleet._client.skip_done import Skipper
from zoofleet._media.braces import has_braces
from zoofleet._media.discovery import FileKind, discover
from zoofleet._media.sources import unreadable
from zoofleet._outputs.updates.identity import needs_by_source
from zoofleet._portable import file_uri
from zoofleet._terminal.console import counted
from zoofleet._wire.locations import is_uri

_LISTS: Final = frozenset({".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".parquet", ".txt", ".gz", ".tar", ".tgz"})

_FILE_OVERHEAD: Final = 4096
"""Bytes that each file counts beyond its size, so that very many tiny files are a large upload too."""

_MANIFEST_SECONDS: Final = 90 * 86400
"""Age at which the manifests of detached jobs are removed."""


@dataclass(frozen=True, slots=True)
class Selection:
    """The files behind the paths of a command. Each is in one of the fields.

    Attributes:
        items: the files of each item by its id: an image, a clip, or two images for optical flow.
        videos: the videos to analyze frame by frame.
        failures: the path and the error of each folder or unidentified file that cannot be read.
        skipped: the summary lines for all other files.
        manifest_has_videos: whether there is a manifest instead, whose items are analyzed frame by frame.
    """

    items: dict[str, tuple[str, ...]]
    videos: list[str]
    failures: list[tuple[str, str]]
    skipped: list[str]
    manifest_has_videos: bool = False


def are_clips(tasks: Sequence[Task]) -> bool:
    """Return whether all tasks classify clips."""
    return all(isinstance(task, ClassifyClip) for task in tasks)


def choose(
    paths: Sequence[str], manifest: str, tasks: Sequence[Task], outputs: Sequence[Path], *, sampled: bool
) -> Selection:
    """Decide what a command runs on: a manifest, or the items and videos behind paths.

    Args:
        paths: files, folders and globs.
        manifest: the manifest's path or URI, in place of `paths`.
        tasks: the tasks to run.
        outputs: the folders that the command writes to.
        sampled: whether a frame option was given. Named files are then videos, and no video is a single clip.

    Raises:
        BadParameter: the models or options do not fit the files.
        MediaNotFoundError: a path does not exist.
        InvalidMediaError: there is no file for these models.
    """
    if bool(paths) == bool(manifest):
        raise typer.BadParameter("pass either files or --manifest")
    if manifest:
        # An absolute path may exist only on the scheduler's machine.
        is_relative = not (is_uri(manifest) or manifest.startswith("/"))
        if is_relative and not (has_magic(manifest) or has_braces(manifest) or Path(manifest).expanduser().exists()):
            raise typer.BadParameter(f"--manifest {manifest!r} does not exist")
        return Selection({}, [], [], [], sampled or (names_videos(manifest) and not are_clips(tasks)))
    _refuse_lists(paths)
    found = _select(paths, tasks, outputs, sampled=sampled)
    if found.items and found.videos and find_spec("av") is None:
        note = f"skipped {counted(len(found.videos), 'video')}: they need PyAV; run pip install '.[video]' in a clone"
        return replace(found, videos=[], skipped=[note, *found.skipped])
    return found


def _refuse_lists(paths: Sequence[str]) -> None:
    """Raise BadParameter if the paths are meant for `--manifest`. Lists among other files are just sidecars."""
    only_lists = all(Path(path).suffix.lower() in _LISTS and not Path(path).is_dir() for path in paths)
    for path in paths:
        if only_lists or is_uri(path):
            raise typer.BadParameter(
                f"{path!r} is not a local image or video; to read items from it, use --manifest {path}"
            )


def _select(paths: Sequence[str], tasks: Sequence[Task], outputs: Sequence[Path], *, sampled: bool) -> Selection:
    clips = {isinstance(task, ClassifyClip) for task in tasks}
    flows = {isinstance(task, EstimateFlow) for task in tasks}
    as_clips = clips == {True} and not sampled
    inputs = discover(paths, named_as=FileKind.VIDEO if sampled or as_clips else None, outputs=outputs)
    videos = [] if as_clips else inputs.take(FileKind.VIDEO)
    files: Sequence[tuple[str, ...]] = []
    if as_clips:
        files = [(path,) for path in inputs.take(FileKind.VIDEO)]
    elif clips == {False} and flows == {True}:
        files = inputs.take_pairs()
    elif clips == flows == {False}:
        files = [(path,) for path in inputs.take(FileKind.IMAGE)]
    elif not videos and not sampled:
        raise typer.BadParameter("image, clip and optical flow models need separate jobs")
    if sampled and not videos:
        raise typer.BadParameter("--frame-step, --frames-per-second, --key-frames and --track are for videos")
    if not files and not videos:
        if FileKind.UNPAIRED in inputs.left.values():
            raise typer.BadParameter("optical flow needs at least two images in one folder")
        raise inputs.nothing_found(paths, "videos" if as_clips else "images or videos")
    failures = [(path, f"cannot read {path}: {unreadable(Path(path))}") for path in inputs.take(FileKind.UNREADABLE)]
    items = dict(zip(item_ids(item[0] for item in files), files, strict=True))
    return Selection(items, videos, failures, inputs.skipped())


class Upload:
    """The items of a job. It can be iterated again, so that the client can retry the upload.

    Args:
        items: the files of each item by its id.
        on_sent: called after each item with the number of items and of failures so far.

    Attributes:
        failures: the id and the error of each item that was left out because a file cannot be read.
    """

    def __init__(self, items: dict[str, tuple[str, ...]], on_sent: Callable[[int, int], None]) -> None:
        self._items = items
        self._on_sent = on_sent
        self.failures: list[tuple[str, str]] = []

    def __iter__(self) -> Iterator[Item]:
        self.failures.clear()
        for count, (item_id, files) in enumerate(self._items.items(), 1):
            reason = next((f"cannot read {path}: {why}" for path in files if (why := unreadable(Path(path)))), None)
            if reason is not None:
                self.failures.append((item_id, reason))
            else:
                yield Item((files[0], files[1]) if len(files) == 2 else files[0], item_id)
            self._on_sent(count, len(self.failures))


def is_larger(items: dict[str, tuple[str, ...]], limit: int) -> bool:
    """Return whether uploading the items would take more than `limit` bytes."""
    size = 0
    for files in items.values():
        for path in files:
            with suppress(OSError):
                size += _FILE_OVERHEAD + Path(path).stat().st_size
        if size > limit:
            return True
    return False


def new_manifest_path() -> Path:
    """Return the path for a new manifest, and remove old ones.

    They are kept in `$XDG_STATE_HOME/zoofleet/manifests`, because the scheduler reads one for as long as its job runs.

    Raises:
        OSError: the folder cannot be made.
    """
    folder = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state").expanduser().absolute() / "zoofleet/manifests"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for old in folder.glob("*.jsonl"):
        with suppress(FileNotFoundError):
            if time.time() - old.stat().st_mtime > _MANIFEST_SECONDS:
                old.unlink()
    return folder / f"{uuid.uuid4().hex}.jsonl"


def write_manifest(path: Path, items: dict[str, tuple[str, ...]], skipper: Skipper) -> None:
    """Write a manifest that lists the items that are not done, by `file:` URI under their ids. Raises OSError."""
    try:
        with path.open("x", encoding="ascii") as file:
            for item_id, files in items.items():
                identity = None if skipper.done is None else skipper.files.identity_of_all(files)
                if identity is not None and skipper.skips(item_id, identity, by_source=True):
                    continue
                first, *second = files
                row = {"item_id": item_id, "uri": _listed_uri(item_id, first, skipper)}
                row |= {"uri2": skipper.files.uri(second[0])} if second else {}
                file.write(json.dumps(row) + "\n")
            file.flush()
            os.fsync(file.fileno())  # the job survives a power cut
    except BaseException:
        path.unlink(missing_ok=True)
        raise


def _listed_uri(item_id: str, path: str, skipper: Skipper) -> str:
    """Return a file's URI. It keeps the links that the id has, or the scheduler takes the id for the user's own."""
    resolved = skipper.files.uri(path)
    if not needs_by_source(item_id, resolved):
        return resolved
    linked = os.path.abspath(path)  # noqa: PTH100 - links stay
    return file_uri(linked) if skipper.files.uri(linked) == resolved else resolved
