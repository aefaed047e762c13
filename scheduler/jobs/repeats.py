"""Recognizes a request that repeats the job whose output is in its folder. See `JobSpec.run_key`.

The second half of such a job's id is a *signature*: a hash of its key, spec and input. The folder's `manifest.json`
names the job, so the signature outlives the job's record, and even its cluster.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from zoofleet._inputs.file_views import inspect
from zoofleet._inputs.formats import is_listing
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

_SECONDS: Final = 5.0
"""Timeout in seconds for listing those files, and for reading `manifest.json`."""


@dataclass(frozen=True, slots=True)
class Signature:
    """Identifies the requests that would write the same output.

    Attributes:
        digits: the hexadecimal digits with which the ids of their jobs end.
        covers_input: whether any change of the manifest changes the signature.
    """

    digits: str
    covers_input: bool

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
    """Return the signature of a job with resolved weights, or None if its manifest cannot be read in time."""
    contents = jobs_pb2.Job()
    contents.CopyFrom(job)
    for name in ("deadline", "priority", "ttl", "max_item_retries", "pool", "warnings"):  # they change no result
        contents.ClearField(name)
    versions, covers_input = list[str](), True
    if manifest_uri:
        storage = Storage.for_inputs(config).of(job.tenant)
        try:
            async with asyncio.timeout(_SECONDS):
                uri = await with_final_slash(storage, manifest_uri)
                versions, covers_input = await read_within_budget(
                    config, job.tenant, lambda: _versions(storage, uri, job.output.uri)
                )
        except (TimeoutError, ZoofleetError):  # `check_manifest` or the job reports the error
            return None
    text = ascii((key, manifest_uri, versions, contents.SerializeToString(deterministic=True)))
    return Signature(hashlib.sha256(text.encode()).hexdigest()[:_DIGITS], covers_input)


def _versions(storage: Storage, uri: str, output_uri: str) -> tuple[list[str], bool]:
    """Return the names and versions of a manifest's files, and whether any change would show in them. This blocks."""
    if is_brace_pattern(uri) or storage.is_web(uri):
        return [], False
    files = (each for each in storage.list(uri) if not each.startswith(f"{output_uri}/")) if is_listing(uri) else [uri]
    versions = [
        f"{each} {getattr(each, 'version', '') or inspect(storage, each).version}"
        for each in islice(files, _COMPARED_FILES)
    ]
    return versions, len(versions) < _COMPARED_FILES


async def as_repeat(
    error: AlreadyExistsError, signature: Signature | None, job: jobs_pb2.Job, config: SchedulerConfig
) -> AlreadyExistsError:
    """Return a RepeatedJobError if the job that has taken the output folder has this signature, or else `error`.

    That job must still be writing to the folder, or must have succeeded.
    """
    if signature is None:
        return error
    unchecked = "" if signature.covers_input else "; its manifest was not fully checked for changes"
    if error.resource.endswith(signature.digits):
        return RepeatedJobError(f"the same request is still running as {error.resource}{unchecked}", error.resource)
    folder = Folder(Storage(config.output_prefixes).of(job.tenant), job.output.uri)
    with suppress(TimeoutError, ZoofleetError):
        async with asyncio.timeout(_SECONDS):
            manifest = await read_within_budget(config, job.tenant, folder.manifest) or {}
        name = str(manifest.get("job"))
        if name.endswith(signature.digits) and manifest.get("state") != "SUCCEEDED":
            return AlreadyExistsError(
                f"the same request ended early as {name}, and {job.output.uri[:200]!r} has its results; choose an "
                "empty folder, with --skip-done to leave those out, or use --output-format delta, which reruns update"
            )
        if name.endswith(signature.digits):
            return RepeatedJobError(
                f"{job.output.uri[:200]!r} already has the output of the same request, {name}{unchecked}",
                name,
                result_count=manifest.get("result_count", 0),
                error_count=manifest.get("error_count", 0),
            )
    return error
