"""Recognizes a request that repeats the job whose output is in its folder. See `JobSpec.run_key`.

The second half of such a job's id is a *signature*: a hash of its key, spec and input. The folder's `manifest.json`
names the job, so the signature outlives the job's record, and even its cluster.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final

from zoofleet._inputs.file_views import inspect
from zoofleet._inputs.formats import is_listing, is_shard
from zoofleet._inputs.selection import Selection
from zoofleet._media.braces import expand
from zoofleet._media.discovery import FileKind, kind_of
from zoofleet._storage.calls import progress
from zoofleet._storage.storage import Storage
from zoofleet.errors import AlreadyExistsError, InvalidArgumentError, RepeatedJobError, ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.listing import is_brace_pattern
from zoofleet.scheduler.manifests.reader import with_final_slash
from zoofleet.scheduler.manifests.selection import done_items
from zoofleet.scheduler.outputs.folder import Folder
from zoofleet.scheduler.reading.turns import read_within_budget
from zoofleet.v1 import jobs_pb2

_DIGITS: Final = 16
_MAX_KEY_CHARACTERS: Final = 256

_COMPARED_FILES: Final = 10_000
"""Maximum files of a folder or glob in a signature. Every job with a key lists them before it is accepted."""

_COMPARED_WEB_BYTES: Final = 64 << 20
"""Maximum size of a list on a web server in a signature. Such a file has no version, so its content is hashed."""

_SECONDS: Final = 5.0
"""Timeout in seconds for reading the input of a signature, and for reading `manifest.json`."""

_COMPARING_SECONDS: Final = 120.0
"""Timeout in seconds for comparing a larger folder with the output. Only a repeated request waits for that."""

_REMEDY: Final = (
    "choose an empty folder, and pass this one as --skip-done to skip its finished items; or use --output-format "
    "delta, whose table later runs can update"
)


@dataclass(frozen=True, slots=True)
class Signature:
    """Identifies the requests that would write the same output.

    Attributes:
        digits: the hexadecimal digits with which the ids of their jobs end.
        large_folder: the manifest's URI if it has more files than the signature covers, or else empty.
    """

    digits: str
    large_folder: str

    def signed(self, job_id: str) -> str:
        """Return a random job id with its end replaced by this signature."""
        return job_id[:-_DIGITS] + self.digits


def check_run_key(key: str) -> str:
    """Return the key, or raise InvalidArgumentError if it is too long."""
    if len(key) > _MAX_KEY_CHARACTERS:
        raise InvalidArgumentError(
            f"run_key has {len(key)} characters; accepted: at most {_MAX_KEY_CHARACTERS}", "spec.run_key"
        )
    return key


async def signature_of(key: str, job: jobs_pb2.Job, manifest_uri: str, config: SchedulerConfig) -> Signature | None:
    """Return the signature of a job with resolved weights, or None if its manifest cannot be compared."""
    contents = jobs_pb2.Job()
    contents.CopyFrom(job)
    for name in ("deadline", "priority", "ttl", "max_item_retries", "pool", "warnings"):  # they change no result
        contents.ClearField(name)
    uri, versions = "", list[str]()
    if manifest_uri:
        storage = Storage.for_inputs(config).of(job.tenant)
        try:
            if storage.is_web(manifest_uri) and is_shard(manifest_uri) and not is_brace_pattern(manifest_uri):
                return None  # it has no version, and hashing it would download its images again
            async with asyncio.timeout(_SECONDS):
                uri = await with_final_slash(storage, manifest_uri)
                versions = await read_within_budget(config, job.tenant, lambda: _versions(storage, uri, job.output.uri))
        except (TimeoutError, ZoofleetError):  # `check_manifest` or the job reports the error
            return None
    text = ascii((key, manifest_uri, versions, contents.SerializeToString(deterministic=True)))
    return Signature(
        hashlib.sha256(text.encode()).hexdigest()[:_DIGITS], uri if len(versions) == _COMPARED_FILES else ""
    )


def _versions(storage: Storage, uri: str, output_uri: str) -> list[str]:
    """Return the names and versions of a manifest's first files. This blocks."""
    if storage.is_web(uri):
        lists = () if is_shard(uri) else islice(expand(uri), _COMPARED_FILES)  # a shard is known only by its URL
        return [hashlib.sha256(storage.read(each, _COMPARED_WEB_BYTES)).hexdigest() for each in lists]
    return [
        f"{each} {getattr(each, 'version', '') or inspect(storage, each).version}"
        for each in islice(_files(storage, uri, output_uri), _COMPARED_FILES)
    ]


def _files(storage: Storage, uri: str, output_uri: str) -> Iterator[str]:
    """Yield the files of a folder, glob or brace pattern, or else the one file `uri`."""
    listed: dict[str, str] = {}
    if has_braces := is_brace_pattern(uri):
        # One listing has the versions of many shards. The others cost a request each.
        with suppress(ZoofleetError):
            listed = {each: each for each in islice(storage.list(uri.partition("{")[0] + "*"), _COMPARED_FILES)}
    for name in expand(uri) if has_braces else (uri,):
        if is_listing(name):
            yield from (each for each in storage.list(name) if not each.startswith(f"{output_uri}/"))
        else:
            yield listed.get(name, name)


async def _change(uri: str, job: jobs_pb2.Job, manifest: Mapping[str, Any], config: SchedulerConfig) -> str:
    """Return how a folder or glob differs from the results in the job's output, or "" if it does not.

    `manifest` is the content of the output's `manifest.json`. COCO records no versions, so its images are only counted.
    """
    storage, resumed = Storage.for_inputs(config).of(job.tenant), jobs_pb2.Job()
    resumed.CopyFrom(job)
    resumed.skip_done.append(job.output.uri)
    selection = Selection(storage, partial(done_items, resumed, config))
    has_sources = job.output.format != jobs_pb2.Output.FORMAT_COCO

    def image_count() -> int:
        count = 0
        for each in _files(storage, uri, job.output.uri):
            progress()
            if kind_of(each) is FileKind.IMAGE:
                count += 1
                if has_sources:
                    selection.skips_file(each)
        return count

    try:
        async with asyncio.timeout(_COMPARING_SECONDS):
            count = await read_within_budget(config, job.tenant, image_count)
    except TimeoutError:
        return f"could not be compared with them in {_COMPARING_SECONDS:.0f} s"
    except ZoofleetError as error:
        return f"could not be compared with them ({error})"
    if count * len(job.tasks) != manifest.get("result_count", 0):
        return f"has {count:,} images"
    stale_count = count - selection.counts.total() if has_sources else 0  # includes the images that failed
    return "has changed" if stale_count > manifest.get("error_count", 0) else ""


async def as_repeat(
    error: AlreadyExistsError, signature: Signature | None, job: jobs_pb2.Job, config: SchedulerConfig
) -> AlreadyExistsError:
    """Return a RepeatedJobError if the job that has taken the output folder has this signature, or else `error`.

    That job must still be writing to the folder, or must have succeeded. If the signature covers only the first files
    of the input, all images are also compared with the output's results. `job` must have resolved weights.
    """
    if signature is None:
        return error
    if error.resource.endswith(signature.digits):
        return RepeatedJobError(f"the same request is still running as {error.resource}", error.resource)
    folder, manifest = Folder(Storage(config.output_prefixes).of(job.tenant), job.output.uri), None
    with suppress(TimeoutError, ZoofleetError):
        async with asyncio.timeout(_SECONDS):
            manifest = await read_within_budget(config, job.tenant, folder.manifest)
    if not manifest or not (name := str(manifest.get("job"))).endswith(signature.digits):
        return error
    output, result_count = repr(job.output.uri[:200]), manifest.get("result_count", 0)
    if manifest.get("state") != "SUCCEEDED":
        return AlreadyExistsError(f"the same request ended early as {name}, and {output} has its results; {_REMEDY}")
    if signature.large_folder and (change := await _change(signature.large_folder, job, manifest, config)):
        return AlreadyExistsError(
            f"{output} has {result_count:,} results of the same request, {name}, but its input {change}; {_REMEDY}"
        )
    return RepeatedJobError(
        f"{output} already has the output of the same request, {name}",
        name,
        result_count=result_count,
        error_count=manifest.get("error_count", 0),
    )
