"""Reads a finished job's manifest once more, to learn which items exist."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from dataclasses import replace
from typing import Final

from google.rpc import status_pb2

from zoofleet._inputs.cursors import UNCOUNTED
from zoofleet._inputs.identities import Identities
from zoofleet._storage.calls import progress
from zoofleet._storage.storage import Storage
from zoofleet._storage.uris import redacted
from zoofleet._wire.status import from_status
from zoofleet.errors import DataLossError, ItemTooLargeError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.reader import ManifestReader
from zoofleet.scheduler.manifests.selection import without_skip_done
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.scheduler.reading.turns import Turns
from zoofleet.v1 import vision_pb2

_PAGE_ITEMS: Final = 1024


async def named_items(
    job: JobRecord,
    config: SchedulerConfig,
    *,
    skips_errors: bool = False,
    on_file: Callable[[str, str], None] | None = None,
) -> AsyncGenerator[tuple[str, vision_pb2.Source]]:
    """Yield the id and source of every item of a job's manifest, including those that the job skipped as done.

    If `on_file` is given, it gets the id and source name of a folder's files instead, which is several times faster.

    Raises:
        DataLossError: the manifest has an invalid line, a damaged shard or uncommitted files, which may stand for any
            items, and `skips_errors` is not set.
        ZoofleetError: the manifest cannot be read.
    """
    spec = without_skip_done(job.spec)
    storage = Storage(config.uri_prefixes, config.uri_networks, config.anonymous_prefixes).of(spec.tenant)
    unread = replace(job, spec=spec, items=0, tail="", last="", skipped=UNCOUNTED, cursor=None)
    reader = ManifestReader(storage, unread, config, Turns())
    identities = Identities(storage)

    def take(uri: str) -> bool:
        if on_file is not None:
            on_file(uri, identities.name_of(uri))
            progress()
        return on_file is not None

    reader.skips_file = take
    try:
        while not reader.is_complete:
            await reader.read(_PAGE_ITEMS)
            for item in reader.page:
                error = from_status(status_pb2.Status.FromString(item.status)) if item.status else None
                if error is not None and not isinstance(error, ItemTooLargeError):
                    if skips_errors:
                        continue
                    raise DataLossError(f"{reader.uri}: {error} (item {redacted(item.item_id)!r})")
                yield item.item_id, item.source
            reader.drop(len(reader.page))
        if reader.listing is not None and reader.listing.has_uncommitted and not skips_errors:
            raise DataLossError(f"{reader.uri} has uncommitted files of a Spark job")
    finally:
        reader.rest()
