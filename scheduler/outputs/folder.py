"""Which folders a job's output may have: allowed by the operator, writable, and without the output of another job."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from zoofleet._formats.registry import FORMATS
from zoofleet._serving.storage.storage import Storage
from zoofleet._wire.kinds import TaskKind
from zoofleet._wire.names import job_name
from zoofleet.errors import (
    AlreadyExistsError,
    FailedPreconditionError,
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
)
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.store.versions import OUTPUT_FORMAT, too_new
from zoofleet.v1 import jobs_pb2

MANIFEST: Final = "manifest.json"
_OWNER: Final = "_job.json"
"""Names the job that writes to the folder. Readers of data sets pass over names that begin with an underscore."""

_VERSION: Final = re.compile(rb'"format_version":\s*(\d+)')
"""The first field of a manifest, which may be too large to parse."""

_PROBE: Final = "_probe"
_OWNER_BYTES: Final = 4096
_CHECK_SECONDS: Final = 5.0
"""How long a client waits for a look at the folder."""


class Folder:
    """The folder of an output. Its methods block, and raise what those of `Storage` raise.

    Args:
        storage: what the operator allows.
        uri: the folder.
    """

    def __init__(self, storage: Storage, uri: str) -> None:
        self._storage = storage
        self._uri = uri.rstrip("/")

    def write(self, name: str, data: bytes) -> None:
        """Write a file, which is complete or absent."""
        self._storage.write(f"{self._uri}/{name}", data)

    def drop_parts(self, output_format: int, first: int) -> None:
        """Delete the parts from a number on.

        There are some where Redis has lost results that were written already, and those that took their place are of
        other sizes, so that they make fewer parts.
        """
        part_names = FORMATS[output_format].part_names
        while self._read(part_names(first)[0]) is not None:
            for name in part_names(first):
                self._storage.delete(f"{self._uri}/{name}")
            first += 1

    def check(self) -> None:
        """Check that the folder can be written and has no job's output.

        Raises:
            AlreadyExistsError: it has the output of a job.
            FailedPreconditionError: it has an output in a newer format.
        """
        self._check_format()
        for name in (_OWNER, MANIFEST, *(each.part_names(0)[0] for each in FORMATS.values())):
            if self._read(name) is not None:
                raise AlreadyExistsError(
                    f"{self._uri[:200]!r} has the output of another job: {name}; choose an empty folder"
                )
        try:
            self.write(_PROBE, b"")
        except NotFoundError:
            raise NotFoundError(
                f"{self._uri[:200]!r} cannot be written: there is no such bucket, or the folder cannot be created"
            ) from None
        self._storage.delete(f"{self._uri}/{_PROBE}")

    def take(self, job_id: str) -> None:
        """Note that a job writes to the folder, unless that is noted already.

        Raises:
            AlreadyExistsError: another job does, or has done so.
            FailedPreconditionError: it has an output in a newer format.
        """
        owner = json.dumps({"job": job_name(job_id)}).encode() + b"\n"
        if self._read(_OWNER) != owner:
            self.check()
            self.write(_OWNER, owner)
        else:
            self._check_format()

    def _check_format(self) -> None:
        found = _VERSION.search(self._read(MANIFEST) or b"")
        if found and int(found[1]) > OUTPUT_FORMAT:
            raise FailedPreconditionError(too_new(f"the output in {self._uri[:200]!r}", int(found[1]), OUTPUT_FORMAT))

    def _read(self, name: str) -> bytes | None:
        """Return the beginning of a file, or None where there is none."""
        try:
            with self._storage.open(f"{self._uri}/{name}") as file:
                return file.read(_OWNER_BYTES)
        except NotFoundError:
            return None


def checked_output(
    output: jobs_pb2.Output, kinds: Sequence[TaskKind], tenant: str, config: SchedulerConfig
) -> jobs_pb2.Output:
    """Return what a client may ask for of an output, without looking at the folder.

    Args:
        output: what the client asks for.
        kinds: the kinds of the job's tasks.
        tenant: the job's tenant.
        config: the scheduler's settings, which allow folders.

    Raises:
        InvalidArgumentError: the URI or the format is none, or the format does not suit the tasks.
        PermissionDeniedError: the URI is not under a prefix that the operator allows.
        FailedPreconditionError: the scheduler lacks a package for the format.
    """
    Storage(config.output_prefixes).of(tenant).check_folder(output.uri)
    wanted = output.format or jobs_pb2.Output.FORMAT_JSONL
    if wanted not in FORMATS:
        raise InvalidArgumentError(f"output format {wanted} is unknown; accepted: JSONL, PARQUET and COCO")
    FORMATS[wanted].check(kinds)
    return jobs_pb2.Output(uri=output.uri.rstrip("/"), format=wanted)


async def check_folder(uri: str, tenant: str, config: SchedulerConfig) -> None:
    """Check that an output can be written to a folder, where that shows within seconds.

    Raises:
        AlreadyExistsError: the folder has the output of another job.
        PermissionDeniedError, NotFoundError, ResourceExhaustedError: the folder cannot be written.
    """
    folder = Folder(Storage(config.output_prefixes).of(tenant), uri)
    with suppress(TimeoutError, UnavailableError):  # then it is tried until it can be written
        async with asyncio.timeout(_CHECK_SECONDS):
            await asyncio.to_thread(folder.check)
