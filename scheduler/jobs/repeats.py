"""Recognizes a request that repeats the job whose output is in its folder. See `JobSpec.run_key`.

The second half of such a job's id is a *signature*: a hash of its key, spec and input. The folder's `manifest.json`
names the job, so the signature outlives the job's record, and even its cluster.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from zoofleet._inputs.file_views import inspect
from zoofleet._inputs.formats import is_listing, is_shard
from zoofleet._media.discovery import FileKind, kind_of
from zoofleet._storage.storage import Storage
from zoofleet.errors import AlreadyExistsError, InvalidArgumentError, RepeatedJobError, ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.listing import is_brace_pattern
from zoofleet.scheduler.manifests.reader import with_final_slash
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

_COUNTING_SECONDS: Final = 120.0
"""Timeout in seconds for counting the images of a larger folder. Only a repeated request waits for that."""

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
    if is_brace_pattern(uri):  # the URI itself names the shards
        return []
    if storage.is_web(uri):
        return [hashlib.sha256(storage.read(uri, _COMPARED_WEB_BYTES)).hexdigest()]
    files = _files(storage, uri, output_uri) if is_listing(uri) else [uri]
    return [
        f"{each} {getattr(each, 'version', '') or inspect(storage, each).version}"
        for each in islice(files, _COMPARED_FILES)
    ]


def _files(storage: Storage, uri: str, output_uri: str) -> Iterator[str]:
    return (each for each in storage.list(uri) if not each.startswith(f"{output_uri}/"))


async def _image_count(uri: str, job: jobs_pb2.Job, config: SchedulerConfig) -> int | None:
    """Return the number of images in a folder or glob, or None if it cannot be listed in time."""
    files = _files(Storage.for_inputs(config).of(job.tenant), uri, job.output.uri)

    def next_kinds() -> list[FileKind | None]:
        return [kind_of(each) for each in islice(files, _COMPARED_FILES)]

    count = 0
    with suppress(TimeoutError, ZoofleetError):
        async with asyncio.timeout(_COUNTING_SECONDS):
            while kinds := await read_within_budget(config, job.tenant, next_kinds):
                count += kinds.count(FileKind.IMAGE)
            return count
    return None


async def as_repeat(
    error: AlreadyExistsError, signature: Signature | None, job: jobs_pb2.Job, config: SchedulerConfig
) -> AlreadyExistsError:
    """Return a RepeatedJobError if the job that has taken the output folder has this signature, or else `error`.

    That job must still be writing to the folder, or must have succeeded. If the signature covers only the first files
    of the input, the output must also have one result per image and task, so that added files are not missed.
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
    if signature.large_folder:
        image_count = await _image_count(signature.large_folder, job, config)
        if image_count is None or image_count * len(job.tasks) != result_count:
            found = "could not be counted in time" if image_count is None else f"has {image_count:,} images"
            return AlreadyExistsError(
                f"{output} has {result_count:,} results of the same request, {name}, but its input {found} and may "
                f"have changed; {_REMEDY}"
            )
    return RepeatedJobError(
        f"{output} already has the output of the same request, {name}",
        name,
        result_count=result_count,
        error_count=manifest.get("error_count", 0),
    )
