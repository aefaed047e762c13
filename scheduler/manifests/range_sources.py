"""Readers of a manifest for a job of ranges. They leave as much as they can to the workers."""

from __future__ import annotations

import gzip
import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final

from zoofleet._inputs.cursors import Cursor, SkipCounts
from zoofleet._inputs.formats import Row, location
from zoofleet._inputs.ranges import MAX_RANGE_BYTES, RangeReader, pack, shard_of, witness_of
from zoofleet._inputs.reading.budget import keep
from zoofleet._inputs.source import ManifestItem
from zoofleet._media.discovery import SHARD_SUFFIXES
from zoofleet._outputs.updates.done_items import done_count
from zoofleet._storage.calls import progress
from zoofleet._storage.storage import Storage
from zoofleet._wire.splice import bytes_field, string_field
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.listing import Listing
from zoofleet.scheduler.manifests.paging import ListedShard, PagedReader
from zoofleet.scheduler.manifests.reader import ManifestReader
from zoofleet.scheduler.manifests.selection import done_options, earlier_outputs
from zoofleet.scheduler.queue.records import JobRecord, StagedItem
from zoofleet.scheduler.reading.turns import Turns
from zoofleet.v1 import jobs_pb2, ranges_pb2, vision_pb2

_SHARD_END: Final = re.compile(rf"(?i)(?:{'|'.join(map(re.escape, SHARD_SUFFIXES))})(?=[/#]|$)")
_BUFFERED_RESULTS: Final = 50_000


class ListReader(ManifestReader):
    """Reads a list or a folder. Unless items may be done, the reader of a range finds a plain URI's source."""

    def _select(self, entries: Iterator[ManifestItem], skipped: SkipCounts) -> Iterator[ManifestItem]:
        if self._selection.done or done_count(skipped.by_reason):
            yield from super()._select(entries, skipped)
            return
        for entry in entries:
            row = entry.content
            # A bucket's listing has the version, in a subclass of `str`.
            is_plain = type(row) is Row and len(row.uris) == 1 and type(row.uris[0]) is str
            if not is_plain or row.columns or row.deadline is not None:  # type: ignore[union-attr]
                self._selection.keeps(entry)
            yield entry

    def _stage(self, entry: ManifestItem) -> StagedItem:
        if type(entry.content) is not Row:
            return super()._stage(entry)
        media = string_field(vision_pb2.Media.URI_FIELD_NUMBER, entry.uris[0])
        data = bytes_field(vision_pb2.Item.MEDIA_FIELD_NUMBER, media)
        return StagedItem(entry.item_id, data, b"", entry.skipped, entry.cursor, unresolved_uri=entry.uris[0])


def list_ranges(
    storage: Storage, job: jobs_pb2.Job, items: Sequence[StagedItem], size: int, max_item_bytes: int
) -> list[ranges_pb2.Range]:
    """Return ranges of at most `size` of a `ListReader`'s items. This blocks."""
    ranges, start = [], 0
    while start < len(items):
        run = items[start : start + size]
        while len(run) > 1 and sum(len(i.item_id) + len(i.data) + len(i.status) for i in run) > MAX_RANGE_BYTES:
            run = run[: len(run) // 2]
        made, start = pack(run), start + len(run)
        if local := next((item for item in run if item.unresolved_uri.startswith("file:")), None):
            witness = witness_of(storage, local.unresolved_uri)
            if witness.version:
                made.witness.CopyFrom(witness)
            else:  # workers may see files that the scheduler does not, and a second run must find the same sources
                made = pack(RangeReader(storage, job, made, "", max_item_bytes).take(len(run), 1 << 62))
        ranges.append(made)
    return ranges


class ShardReader(PagedReader[ListedShard]):
    """Lists shards without opening them.

    Args:
        is_listed: whether the manifest is a list of shards.
    """

    def __init__(
        self, storage: Storage, job: JobRecord, config: SchedulerConfig, turns: Turns, *, is_listed: bool
    ) -> None:
        super().__init__(job, config, turns)
        self.listing = self._listing = Listing(storage, job.spec, config.max_item_bytes, self.choices)
        self._storage = storage
        self._spec = job.spec
        self._config = config
        self._is_listed = is_listed
        self.done_options = ""
        """`Range.done_options`, once a shard has earlier results."""

    def _unread(self) -> Iterator[ListedShard]:
        return self._after(*self._place())

    def _after(self, skipped: SkipCounts, cursor: Cursor | None) -> Iterator[ListedShard]:
        counts: Counter[str] = Counter(skipped.by_reason)
        last = cursor.shard if cursor else ""
        for uri in self._listing.shards(counts, last, is_listed=self._is_listed):
            if uri != last:
                yield ListedShard(self._shard(uri), SkipCounts(dict(counts)))
        self._listing.total = SkipCounts(dict(counts))

    def _shard(self, uri: str) -> ranges_pb2.Shard:
        shard = shard_of(uri, is_named=self._listing.names_shards)
        if self._done:
            self.done_options = self.done_options or json.dumps(done_options(self._spec, self._config))
            names = {location(shard.uri), witness_of(self._storage, shard.uri).name}
            found = (b"".join(output.get(name, b"") for name in names) for output in self._done)
            shard.done.extend(filter(None, found))
        return shard

    @cached_property
    def _done(self) -> list[dict[str, bytearray]]:
        """For each earlier output, `Shard.done` by the shard's name. Only a worker can compare a member's checksum."""
        outputs = []
        for entries in earlier_outputs(self._spec, self._config):
            packed: defaultdict[str, bytearray] = defaultdict(bytearray)
            lines: defaultdict[str, list[str]] = defaultdict(list)
            for count, entry in enumerate(entries, 1):
                text = entry.source if _SHARD_END.search(entry.source) else entry.name
                # A folder may be named like a shard, and so may a member.
                for end in _SHARD_END.finditer(text) if entry.frame is None else ():
                    lines[text[: end.end()]].append(json.dumps(entry))
                if not count % _BUFFERED_RESULTS:
                    self._compress(lines, packed)
            self._compress(lines, packed)
            outputs += [packed] if packed else []
        return list(outputs)

    def _compress(self, lines: dict[str, list[str]], packed: defaultdict[str, bytearray]) -> None:
        for name, texts in lines.items():
            progress()
            data = gzip.compress("\n".join([*texts, ""]).encode(), 1)
            keep(self, len(data))
            packed[name] += data
        lines.clear()


def shard_ranges(
    storage: Storage, shards: Sequence[ranges_pb2.Shard], counts: Sequence[int], size: int, options: str
) -> list[ranges_pb2.Range]:
    """Return ranges of about `size` items for a `ShardReader`'s shards, which have about `counts`. This blocks."""
    ranges: list[ranges_pb2.Range] = []
    room = 0
    for shard, count in zip(shards, counts, strict=True):
        room -= shard.ByteSize()
        if room < 0 or ranges[-1].item_count + count > size:
            ranges.append(ranges_pb2.Range(done_options=options, witness=witness_of(storage, shard.uri)))
            room = MAX_RANGE_BYTES - shard.ByteSize()
        ranges[-1].shards.append(shard)
        ranges[-1].item_count += count
    return ranges
