"""Gives a manifest's items their sources, and leaves out those that the job's `skip_done` outputs have finished."""

from __future__ import annotations

import asyncio
import json
import posixpath
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final
from urllib.parse import unquote

from zoofleet._formats.delta_log import has_table
from zoofleet._formats.done_items import DONE_REASONS, DoneItems
from zoofleet._formats.earlier_outputs import OUTPUT_MARKS, RESULTS_FILE, read_output
from zoofleet._formats.identity import Entry, needs_by_source, version_with_columns
from zoofleet._serving.manifests.identities import Identities
from zoofleet._serving.manifests.source import ManifestItem
from zoofleet._serving.reading.guard import WITHIN_BUDGET
from zoofleet._serving.storage.calls import in_thread, progress
from zoofleet._serving.storage.storage import Storage
from zoofleet._serving.storage.uris import shown, split_pattern
from zoofleet._wire.sources import joined
from zoofleet.errors import InvalidArgumentError, NotFoundError, UnavailableError, ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.output_files import index_of, open_output
from zoofleet.scheduler.reading.turns import read_within_budget
from zoofleet.v1 import jobs_pb2

_CHECK_SECONDS: Final = 5.0
"""How long a client waits for the earlier outputs to be opened. Later errors fail the job."""


def earlier_outputs(job: jobs_pb2.Job, config: SchedulerConfig) -> list[Iterator[Entry]]:
    """Return lazy readers of a job's `skip_done`. They may be wherever its tenant may read or write."""
    storage = _storage_of(job, config)

    def read(uri: str) -> Iterator[Entry]:
        is_own = uri.rstrip("/") == job.output.uri and job.output.format == jobs_pb2.Output.FORMAT_DELTA
        if not is_own or has_table(lambda name: storage.open(f"{job.output.uri}/{name}")):  # a first job has none yet
            yield from read_output(uri, partial(open_output, storage), shown(uri), WITHIN_BUDGET)

    return [read(uri) for uri in job.skip_done]


def _storage_of(job: jobs_pb2.Job, config: SchedulerConfig) -> Storage:
    prefixes = (*config.uri_prefixes, *config.output_prefixes)
    return Storage(prefixes, config.uri_networks, config.anonymous_prefixes).of(job.tenant)


async def expand_patterns(job: jobs_pb2.Job, config: SchedulerConfig, most: int) -> None:
    """Replace the globs in a job's `skip_done` with the outputs that they match now.

    Raises:
        NotFoundError: a glob matches no output.
        InvalidArgumentError: there are more than `most` outputs.
        ZoofleetError: what `Storage.list` raises.
    """
    storage = _storage_of(job, config)

    def matches(uri: str) -> list[str]:
        pattern = uri.rstrip("/")
        if uri.startswith("http") or pattern == job.output.uri or not split_pattern(pattern)[1]:
            return [uri]
        if pattern.endswith(".jsonl"):
            found = list(storage.list(pattern))
        else:
            files = (file.rpartition("/") for file in storage.list(f"{pattern}/*.json*"))
            found = [folder for folder, _, name in files if name in OUTPUT_MARKS]
        if not found:
            raise NotFoundError(f"the pattern {shown(uri)} (--skip-done) matches no earlier output")
        return found

    uris = await in_thread(lambda: list(dict.fromkeys(match for uri in job.skip_done for match in matches(uri))))
    if len(uris) > most:
        raise InvalidArgumentError(f"skip_done matches {len(uris)} outputs; accepted: at most {most}")
    job.skip_done[:] = uris


async def check_earlier_outputs(job: jobs_pb2.Job, config: SchedulerConfig) -> None:
    """Raise what `read_output` does for a job's `skip_done`, as far as that shows within seconds."""
    with suppress(TimeoutError, UnavailableError):
        async with asyncio.timeout(_CHECK_SECONDS):
            await read_within_budget(
                config, job.tenant, lambda: [next(each, None) for each in earlier_outputs(job, config)]
            )


class Selection:
    """Selects the items of one job.

    Args:
        storage: examines the items' files.
        job: the job's spec.
        config: the scheduler's settings.
    """

    def __init__(self, storage: Storage, job: jobs_pb2.Job, config: SchedulerConfig) -> None:
        self._identities = Identities(storage)
        self._job = job
        self._config = config
        self._done: DoneItems | None = None
        self._counts: Counter[str] = Counter()

    def select(
        self, entries: Iterator[ManifestItem], skipped: str, *, keep_first: bool = False
    ) -> Iterator[ManifestItem]:
        """Yield the entries that must run. This blocks.

        Args:
            entries: the manifest from some item on.
            skipped: `Job.skipped` up to that item, as JSON.
            keep_first: whether the job has begun with the first entry, so that it is never left out.

        Raises:
            ZoofleetError: an earlier output cannot be read.
        """
        if self._job.skip_done and self._done is None:
            outputs = earlier_outputs(self._job, self._config)
            self._done = index_of(self._job.tasks, outputs, is_update=_is_update(self._job))
        before = json.loads(skipped or "{}")
        self._counts = counts = Counter({reason: count for reason, count in before.items() if reason in DONE_REASONS})
        for place, entry in enumerate(entries):
            item, done = entry.item, None if keep_first and not place else self._done
            if not isinstance(item, ZoofleetError):
                if item.source.name:
                    name, version = item.source.name, item.source.version
                else:
                    name, version = joined([self._identities.of(uri) for uri in entry.uris])
                version = version_with_columns(version, item.source)
                by_source = _is_listed_path(entry) and needs_by_source(entry.item_id, name)
                if done is not None and (reason := done.reason(entry.item_id, name, version, by_source=by_source)):
                    counts[reason] += 1
                    progress()
                    continue
                item.source.name, item.source.version = name, version
                if by_source:
                    item.source.by_source = True
            yield replace(entry, skipped=self.with_done(entry.skipped)) if counts else entry

    def skips_file(self, uri: str) -> bool:
        """Return whether a listed file is done, and count it if so. The entries given to `select` may call this."""
        if self._done is None or (reason := self._done.reason(uri, *self._identities.of(uri))) is None:
            return False
        self._counts[reason] += 1
        progress()
        return True

    def with_done(self, skipped: str) -> str:
        """Add the items that were left out so far to a `Job.skipped` in JSON."""
        return json.dumps(json.loads(skipped or "{}") | self._counts) if self._counts else skipped


def _is_update(job: jobs_pb2.Job) -> bool:
    """Return whether a job's results are merged into an earlier output: its table, or the client's `--out` folder."""
    if job.HasField("output"):
        return job.output.format == jobs_pb2.Output.FORMAT_DELTA
    earlier = {uri.removesuffix(f"/{RESULTS_FILE}").rstrip("/") for uri in job.skip_done}
    return any(folder.rstrip("/") in earlier for folder in job.result_folders)


def _is_listed_path(entry: ManifestItem) -> bool:
    """Return whether an item's id is the path that its manifest lists it by, which may pass a link."""
    if "/" not in entry.item_id or not entry.uris:
        return False
    return unquote(entry.uris[0]).endswith(posixpath.normpath(f"/{entry.item_id.lstrip('/')}"))
