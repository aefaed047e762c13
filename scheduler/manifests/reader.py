"""Reads a job's manifest off the event loop, a run of items at a time, and goes on where another scheduler stopped."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import json
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

from zoofleet._inputs.formats import is_list, is_listing, is_shard, is_tar
from zoofleet._inputs.formats.choices import Choices
from zoofleet._inputs.formats.parquet import EmbeddedImagesError
from zoofleet._inputs.reading.budget import SETTING, Account
from zoofleet._inputs.selection import Selection
from zoofleet._inputs.source import ManifestItem, ShardListError, read_manifest
from zoofleet._media.braces import expand
from zoofleet._outputs.updates.done_items import done_count
from zoofleet._serving.faults import fault
from zoofleet._storage.calls import Call, progress
from zoofleet._storage.storage import Storage
from zoofleet._storage.uris import shown
from zoofleet.errors import (
    DataLossError,
    DeadlineExceededError,
    ResourceExhaustedError,
    UnavailableError,
    ZoofleetError,
)
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.listing import Listing, is_brace_pattern
from zoofleet.scheduler.manifests.selection import done_items
from zoofleet.scheduler.manifests.tables import Tables
from zoofleet.scheduler.queue.records import JobRecord, StagedItem
from zoofleet.scheduler.reading.turns import Turns, budget_of, read_within_budget
from zoofleet.v1 import jobs_pb2, vision_pb2

_CHECK_SECONDS: Final = 0.5
"""How long a client waits for its manifest to be opened. What takes longer shows while the job runs."""

_PARQUET_CHECK_SECONDS: Final = 2.0
"""The same for Parquet, whose reader is a process that may have to start."""

_CHECKED_FILES: Final = 8

_TABLE_LEVEL: Final = 5
"""Older schedulers read a Delta table without its log."""

_UNTYPED_ITEMS: Final = 1000
"""Errors at the start of a job that are held back until a readable shard gives the columns their types."""

_FORWARD_SECONDS: Final = 0.5
"""How long items that have been read wait for the rest of their page."""

PAGE_BYTES: Final = 4 * 1024 * 1024
"""Bytes of items after which no further one is read at once."""


async def check_manifest(storage: Storage, job: jobs_pb2.Job, config: SchedulerConfig) -> bool:
    """Look whether a job's manifest can be read, as far as that shows at once, and set its columns' types and level.

    Returns:
        Whether it seems to have shards or parts, which older schedulers read differently or not at all.

    Raises:
        InvalidArgumentError: the URI or the file is malformed, or the job's options do not fit it.
        PermissionDeniedError: no prefix allows the URI, or the file may not be read.
        NotFoundError: there is no such file.
    """
    uri = job.manifest_uri
    storage.check(next(expand(uri)) if is_brace_pattern(uri) else uri)
    if is_brace_pattern(uri):
        return True

    choices = Choices(job)

    def look() -> bool:
        if uri.endswith("/") and Tables(storage, uri).is_delta(uri):
            job.feature_level = max(job.feature_level, _TABLE_LEVEL)
            return True
        if is_listing(uri):
            return any(is_shard(each) or is_list(uri) for each in islice(storage.list(uri), _CHECKED_FILES))
        if is_tar(uri):
            storage.open(uri).close()
            return True
        try:
            next(read_manifest(storage, uri, 0, choices=choices), None)
        except (EmbeddedImagesError, ShardListError):
            return True
        return False

    is_parquet = is_shard(uri) and not is_tar(uri) and not storage.is_web(uri)
    with suppress(TimeoutError, UnavailableError, ResourceExhaustedError):
        async with asyncio.timeout(_PARQUET_CHECK_SECONDS if is_parquet else _CHECK_SECONDS):
            has_parts = await read_within_budget(config, job.tenant, look)
            for column, typed in zip(job.columns, choices.columns, strict=True):
                column.type = typed.to_proto().type
            return has_parts
    return is_shard(uri)


class ManifestReader:
    """Reads the items that a job does not have yet.

    Args:
        storage: the files that manifests may be.
        job: the job as it stands.
        config: the scheduler's limits and times.
        turns: admits its reads.
    """

    def __init__(self, storage: Storage, job: JobRecord, config: SchedulerConfig, turns: Turns) -> None:
        self.uri = shown(job.spec.manifest_uri)
        """The manifest's URI, as messages show it."""
        self.first = job.items
        """The index of the first item that the job does not have."""
        self.page: list[StagedItem] = []
        """The items from there on that have been read."""
        self.is_complete = False
        """Whether the manifest ends with them."""
        # Older schedulers take every file and count none. A job that one of them began must keep its items' positions.
        is_filtered = is_listing(job.spec.manifest_uri) and bool(job.skipped or not job.items)
        has_parts = is_tar(job.spec.manifest_uri) or is_brace_pattern(job.spec.manifest_uri)
        is_filtered |= bool(job.cursor) or (has_parts and not job.items)
        self.choices = Choices(job.spec, job.warnings, job.table_version)
        """The job's options, and what reading has found out."""
        self._new_listing = functools.partial(Listing, storage, job.spec, config.max_item_bytes, self.choices)
        self.listing = self._new_listing() if is_filtered else None
        """Selects the items of a folder, pattern or shard; None for lists."""
        self.cursor = job.cursor
        """The cursor of the job's last item; empty unless that is from a shard or from a list in parts."""
        self._selection = Selection(storage, functools.partial(done_items, job.spec, config))
        self.skips_file: Callable[[str], bool] = self._selection.skips_file
        """Says whether to leave out a file of a folder or pattern. It is called in the reading thread."""
        self._skipped = job.skipped
        self._storage = storage
        self._manifest_uri = job.spec.manifest_uri
        self._tail = job.tail
        self._last = job.last
        self._max_item_bytes = config.max_item_bytes
        self._timeout = config.load_timeout
        self._turns = turns
        self._account = Account(budget_of(config), job.spec.tenant)
        self._needs_turn = False
        self._items: Iterator[ManifestItem] | None = None
        self._batch: _Batch | None = None

    @property
    def skipped(self) -> str:
        """`Job.skipped` as JSON, once the manifest is complete; it may be empty if nothing was skipped."""
        return self._selection.with_done(self.listing.total if self.listing else "")

    @property
    def wait_reason(self) -> ZoofleetError | None:
        """Why `read` has not returned yet; None if it is not the manifest that it waits for."""
        if self._account in self._account.budget.waiting:
            return ResourceExhaustedError(f"{self.uri} is waiting for memory that other readers use ({SETTING})")
        if self._needs_turn:
            return ResourceExhaustedError(f"{self.uri} is waiting for the tenant's other manifests, which are slow")
        return UnavailableError(f"{self.uri} is still being read and has not given the next item yet")

    @property
    def holds_memory(self) -> bool:
        """Whether it has a reservation, which `yield_memory` ends."""
        return bool(self._account.reserved)

    def yield_memory(self) -> None:
        """Close the manifest and drop the page if other readers wait for memory that this one holds."""
        if self.holds_memory and self._account.budget.waiting:
            self.rest()
            self.page.clear()
            self.is_complete = False

    async def read(self, most: int) -> None:
        """Read until the page has `most` items or some MiB, or the manifest ends.

        If the storage is slow, return with the items so far; reading continues in the background until `rest`.

        Raises:
            DataLossError: the manifest is not the one that the job's items came from.
            DeadlineExceededError: the storage has been silent for `load_timeout`.
            ZoofleetError: the manifest cannot be read. The next call tries again.
        """
        if self._batch is None:
            end_turn = await self._take_turn()
            if self._items is None:
                last = (self.page[-1].item_id, digest(self.page[-1])) if self.page else (self._last, self._tail)
                skipped = self.page[-1].skipped if self.page else self._skipped
                cursor = self.page[-1].cursor if self.page else self.cursor
                start = self.first + len(self.page) + done_count(json.loads(skipped or "{}"))
                self._items = self._select(self._after(start, *last, skipped, cursor), skipped)
            if not self.page:
                self._account.budget.release(self._account)
            room = PAGE_BYTES - sum(len(item.data) for item in self.page)
            read = functools.partial(self._next, self._items)
            self._batch = _Batch(read, most - len(self.page), room, self._account)
            self._batch.ended.add_done_callback(lambda _: end_turn())
        batch = self._batch
        while True:
            done, _ = await asyncio.wait([batch.ended], timeout=_FORWARD_SECONDS)
            while batch.items:
                self.page.append(batch.items.popleft())
            if done:
                break
            if self.page:
                return
            if batch.call.idle_seconds > self._timeout:
                self.rest()
                raise DeadlineExceededError(f"{self.uri}: no response for {self._timeout:g} s (--load-timeout)")
        self._batch = None
        try:
            self.is_complete = batch.ended.result()
        except ZoofleetError:
            self._items = None
            if not self.page:  # otherwise these go first, and the next attempt reports the error
                raise

    def drop(self, count: int) -> None:
        """Take items off the page that the job has now."""
        if count:
            last = self.page[count - 1]
            self._tail, self._last, self._skipped = digest(last), last.item_id, last.skipped
            self.cursor = last.cursor
            del self.page[:count]
            self.first += count

    def rest(self) -> None:
        """Close the manifest until it is read on. Files and connections are scarce, and jobs may wait for days."""
        if self._batch is not None:
            self._batch.call.stop()
            self._batch.ended.cancel()
        self._items = self._batch = None
        self._account.close()  # the thread may not have noticed yet
        self._account = Account(self._account.budget, self._account.tenant)

    async def _take_turn(self) -> Callable[[], None]:
        self._needs_turn = True
        try:
            return await self._turns.take(self._account.tenant)
        finally:
            self._needs_turn = False

    def _typed(self, entries: Iterator[ManifestItem]) -> Iterator[ManifestItem]:
        """Yield the entries, the first one only when the columns have their types, which outputs need."""
        held: list[ManifestItem] = []
        while not self.choices.is_typed and len(held) < _UNTYPED_ITEMS and (entry := next(entries, None)):
            held.append(entry)
        self.choices.settle()
        while held:
            yield held.pop(0)
        yield from entries

    def _select(self, entries: Iterator[ManifestItem], skipped: str) -> Iterator[ManifestItem]:
        return self._selection.select(self._typed(entries), skipped)

    def _stage(self, entry: ManifestItem) -> StagedItem:
        item = StagedItem.of(entry.item_id, entry.item, self._max_item_bytes, entry.columns)
        return replace(item, skipped=entry.skipped, cursor=entry.cursor) if entry.skipped else item

    def _next(self, items: Iterator[ManifestItem]) -> StagedItem | None:
        try:
            return None if (entry := next(items, None)) is None else self._stage(entry)
        except ZoofleetError as error:
            if self.uri in str(error):
                raise
            error.args = (f"{self.uri}: {error}",)
            raise
        except Exception:  # noqa: BLE001 - logged as a fault
            raise fault(f"reading the manifest at {self.uri}") from None

    def _open(self, start: int, after: str = "", skipped: str = "", *, skips: bool = False) -> Iterator[ManifestItem]:
        if self.listing is not None:
            yield from self.listing.items(start, after, skipped, self.skips_file if skips else None)
        elif after:
            yield from read_manifest(self._storage, self._manifest_uri, start, after)
        else:
            try:
                yield from read_manifest(self._storage, self._manifest_uri, start, choices=self.choices)
            except (EmbeddedImagesError, ShardListError) as error:
                if self.first:  # an older scheduler has begun to read the file's column of URIs
                    raise DataLossError(f"{self.uri} is now read as a shard; submit the job again") from None
                self.listing = self._new_listing()
                yield from self.listing.members(is_listed=isinstance(error, ShardListError))

    def _after(self, start: int, name: str, tail: str, skipped: str, cursor: str) -> Iterator[ManifestItem]:
        """Yield the items after the first `start`, the last of which has this id, digest, counts and cursor."""
        if not start:
            yield from self._open(0, skips=True)
            return
        # The id of a file in a folder is its URI, unless that is too long.
        file = vision_pb2.Item(media=[vision_pb2.Media(uri=name)])
        if (
            is_listing(self._manifest_uri)
            and not cursor
            and digest(StagedItem.of(name, file, self._max_item_bytes)) == tail
        ):
            yield from self._open(start, name, skipped, skips=True)
            return
        items = self.listing.resume(start - 1, cursor, skipped) if cursor and self.listing else self._open(start - 1)
        last = next(items, None)
        # An invalid line is compared by its id, since the wording of its error may differ between versions.
        is_same = last is not None and (
            last.item_id == name
            if isinstance(last.item, ZoofleetError) and (cursor or name.startswith("line "))
            else digest(StagedItem.of(last.item_id, last.item, self._max_item_bytes, last.columns)) == tail
        )
        if not is_same:
            raise DataLossError(f"{self.uri} has changed since the job started: item {start - 1} is different")
        yield from items


class _Batch:
    """Reads up to `most` items or `max_bytes` in a thread. `ended` tells whether the manifest ends with them."""

    def __init__(self, read: Callable[[], StagedItem | None], most: int, max_bytes: int, account: Account) -> None:
        self.items: deque[StagedItem] = deque()
        self.call = Call()
        self.ended = asyncio.wrap_future(
            self.call.start(lambda: account.run(lambda: self._fill(read, most, max_bytes)))
        )

    def _fill(self, read: Callable[[], StagedItem | None], most: int, max_bytes: int) -> bool:
        while most > 0 and max_bytes > 0:
            if (item := read()) is None:
                return True
            self.items.append(item)
            most, max_bytes = most - 1, max_bytes - len(item.data)
            progress()
        return False


def digest(item: StagedItem) -> str:
    """Return what `lua/manifests/extend.lua` notes of a job's last item."""
    sha1 = hashlib.sha1(item.item_id.encode(), usedforsecurity=False)
    sha1.update(memoryview(item.data)[: len(item.data) - item.source_bytes])
    sha1.update(item.refusal)
    return sha1.hexdigest()
