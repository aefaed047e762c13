"""Folder, pattern and shard manifests: selects the files that are items of a job, and counts the others."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from typing import Final
from urllib.parse import unquote

from zoofleet._media.discovery import HEAD_BYTES, FileKind, describe, frame_pairs, kind_of, output_folders, selects_type
from zoofleet._serving.storage.storage import Storage
from zoofleet._serving.storage.uris import LINK_MARK, split_pattern
from zoofleet._wire.limits import DEFAULT_MAX_ITEM_BYTES
from zoofleet.errors import InvalidArgumentError, NotFoundError, PermissionDeniedError
from zoofleet.scheduler.manifests.formats import is_listing
from zoofleet.scheduler.manifests.formats.rows import to_row
from zoofleet.scheduler.manifests.shards import Shards, is_shard
from zoofleet.scheduler.manifests.source import ManifestItem, to_item
from zoofleet.v1 import jobs_pb2

_NOTHING: Final = "{}"


class Listing:
    """The items of a job whose manifest is a folder or pattern, chosen by the same rules as on the command line.

    The items are the members of shards if the manifest names shards, or if it has no other items.

    Args:
        storage: lists the files.
        job: the job's spec.
        max_item_bytes: the size above which a member of a shard is not read.

    Attributes:
        total: `Job.skipped` as JSON, once `items` has reached the end.
    """

    def __init__(self, storage: Storage, job: jobs_pb2.Job, max_item_bytes: int = DEFAULT_MAX_ITEM_BYTES) -> None:
        self._storage = storage
        self._uri = job.manifest_uri
        self._max_item_bytes = max_item_bytes
        self._root, pattern = split_pattern(self._uri)
        self._names_shards = is_shard(self._uri) or not is_listing(self._uri)
        self._is_named = selects_type(pattern)
        self._is_local = self._uri.startswith("file:")
        takes_videos = any(task.HasField("video") or task.HasField("classify_clip") for task in job.tasks)
        self._wanted = FileKind.VIDEO if takes_videos else FileKind.IMAGE
        self._takes_pairs = not takes_videos and any(task.HasField("estimate_flow") for task in job.tasks)
        self._takes_members = not self._takes_pairs and not any(task.HasField("video") for task in job.tasks)
        folders = (job.output.uri, *job.result_folders, *job.skip_done)
        outputs = (self._decoded(uri).rstrip("/") + "/" for uri in folders if uri)
        self._left_out = output_folders(self._decoded(self._root), outputs)
        self.total = ""

    def items(self, start: int, after: str = "", skipped: str = "") -> Iterator[ManifestItem]:
        """Yield the items, each with the counts of the files that were skipped before it.

        Args:
            start: the number of items to leave out.
            after: the URI of the last of these, from which the listing then continues; empty to list from the start.
            skipped: the counts of that item.

        Raises:
            ZoofleetError: what `Storage.list` raises, also after some items.
        """
        if self._names_shards:
            yield from self.members()
            return
        counts: Counter[str] = Counter(json.loads(skipped) if after and skipped else {})
        files = self._files(after, counts)
        entries = self._pairs(files, counts) if self._takes_pairs else files
        text, counted, line = _NOTHING, 0, start
        for line, entry in enumerate(entries, start + 1 if after else 1):
            if counted != counts.total():
                text, counted = json.dumps(counts), counts.total()
            if line > start:
                yield to_item(to_row(line, entry, ""), skipped=text)
        self.total = json.dumps(counts)
        if not line and self._takes_members and (counts[FileKind.ARCHIVE] or counts[FileKind.SIDECAR]):
            yield from self.members()

    def members(self, cursor: str = "", skipped: str = "") -> Iterator[ManifestItem]:
        """Yield the items of the shards, starting with the one that has this cursor and these counts, if given.

        Raises:
            InvalidArgumentError: the job's tasks cannot take members.
            ZoofleetError: what `Storage.list` and `Shards.items` raise, also after some items.
        """
        if not self._takes_members:
            raise InvalidArgumentError(
                "shards cannot be used for optical flow or for the frames of videos; extract them and submit the folder"
            )
        counts: Counter[str] = Counter(json.loads(skipped or _NOTHING))
        shards = Shards(self._storage, self._wanted, self._max_item_bytes, counts, cursor)
        if is_listing(self._uri):
            later = self._storage.list(self._uri, shards.first, everything=True)
            for uri in chain([shards.first] if cursor else [], later):
                kind = self._kind(uri)
                if is_shard(uri) and kind not in (FileKind.OUTPUT, FileKind.HIDDEN):
                    yield from shards.items(uri, is_named=self._names_shards)
                else:
                    counts[kind] += 1
        else:
            yield from shards.items(self._uri, is_named=True)
        self.total = json.dumps(counts)

    def describe_skipped(self) -> str:
        """Return `total` for an error message: ` (skipped 3 videos)`. Empty if nothing was skipped."""
        counts = [describe(kind, count) for kind, count in json.loads(self.total or _NOTHING).items()]
        return f" (skipped {', '.join(counts)})" if counts else ""

    def _files(self, after: str, counts: Counter[str]) -> Iterator[str]:
        for uri in self._storage.list(self._uri, after, everything=True):
            if (kind := self._kind(uri)) is self._wanted:
                yield uri
            else:
                counts[kind] += 1

    def _kind(self, uri: str) -> FileKind:
        if self._left_out and self._decoded(uri).startswith(self._left_out):
            return FileKind.OUTPUT
        if "/." in uri.removesuffix(LINK_MARK)[len(self._root) - 1 :]:
            return FileKind.HIDDEN
        if uri.endswith(LINK_MARK):
            return FileKind.LINKED_FOLDER
        if self._is_named:
            return self._wanted
        # Reading an object would cost a request. If its name does not tell, a worker decodes it or reports why not.
        try:
            return kind_of(uri, self._head if self._is_local else None) or self._wanted
        except (InvalidArgumentError, NotFoundError, PermissionDeniedError):
            return self._wanted

    def _head(self, uri: str) -> bytes:
        with self._storage.open(uri) as file:
            return file.read(HEAD_BYTES)

    def _pairs(self, files: Iterator[str], counts: Counter[str]) -> Iterator[list[str]]:
        for frames in _by_folder(files):
            if len(frames) == 1:
                counts[FileKind.UNPAIRED] += 1
            yield from map(list, frame_pairs(frames, self._decoded))

    def _decoded(self, uri: str) -> str:
        return unquote(uri) if self._is_local else uri


def _by_folder(files: Iterator[str]) -> Iterator[list[str]]:
    """Group sorted URIs by folder. A folder is complete once the listing has left it and its subfolders."""
    entered: list[tuple[str, list[str]]] = []
    for uri in files:
        folder = uri[: uri.rfind("/") + 1]
        while entered and not folder.startswith(entered[-1][0]):
            yield entered.pop()[1]
        if not entered or entered[-1][0] != folder:
            entered.append((folder, []))
        entered[-1][1].append(uri)
    while entered:
        yield entered.pop()[1]
