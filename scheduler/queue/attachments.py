"""Stores and reads the attachments of jobs: in the output's folder for ranges of videos, else in the blob store."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from zoofleet._storage.storage import Storage
from zoofleet._values.attachments import attachments_of, detach, is_intact, is_large, leaves_of, messages_of, reattach
from zoofleet._values.results import Load
from zoofleet._wire.names import job_name
from zoofleet.errors import DataLossError, ItemTooLargeError, NotFoundError, UnavailableError, ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.records import JobRecord, Lease, ReadyResult
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import vision_pb2

_LOAD_SECONDS: Final = 120.0


def prefix_of(lease: Lease) -> str:
    """Return what the names of a lease's files start with."""
    return f"{lease.job_id}-{lease.token}"


def is_blob_name(name: str, prefix: str) -> bool:
    """Return whether a worker may give this name to an attachment in the blob store."""
    return name.startswith(prefix) and bool(re.fullmatch(r"-[\w-]+", name[len(prefix) :], re.ASCII))


def is_output_name(name: str, prefix: str) -> bool:
    """Return the same for a file in an output's folder."""
    found = re.fullmatch(r"(?:_zoofleet/)?[a-z_]+/([\w.-]+)", name, re.ASCII)
    return found is not None and found[1].startswith(f"{prefix}-")


def _checked(job: JobRecord, attachment: vision_pb2.Attachment, file: bytes) -> bytes:
    if not file or not is_intact(attachment, file):
        name = attachment.name[:200]
        raise DataLossError(f"the file {name!r} of {job_name(job.job_id)} is lost or damaged; rerun the job")
    return file


class Attachments:
    """The attachments of all jobs."""

    def __init__(self, store: Store, blobs: Blobs, config: SchedulerConfig) -> None:
        self._store = store
        self._blobs = blobs
        self._outputs = Storage(config.output_prefixes)

    async def write(self, job_id: str, name: str, blocks: Sequence[bytes | memoryview]) -> None:
        """Write one to the blob store. Unless a result refers to it, it stays for as long as its job."""
        await self._blobs.put_attachment(job_id, name, blocks)

    async def detached(self, lease: Lease, ready: ReadyResult) -> ReadyResult:
        """Move the large flows and label maps that a result still contains to the blob store, and set its `files`."""
        result = vision_pb2.Result.FromString(ready.data)
        try:
            for number, leaf in enumerate(filter(is_large, leaves_of(result))):
                file = await asyncio.to_thread(detach, leaf)
                leaf.attachment.name = f"{prefix_of(lease)}-item-{ready.index}-{number}"
                await self.write(lease.job_id, leaf.attachment.name, [file])
        except ZoofleetError:  # like other results, it then stays in Redis
            result.ParseFromString(ready.data)
        if not (found := [each for each in attachments_of(result) if is_blob_name(each.name, prefix_of(lease))]):
            return ready
        files = " ".join([str(sum(each.size_bytes for each in found)), *(each.name for each in found)])
        return replace(ready, data=result.SerializeToString(), files=files)

    async def read(self, job: JobRecord, attachment: vision_pb2.Attachment) -> bytes:
        """Return an attachment's file.

        Raises:
            DataLossError: it is missing or damaged.
            UnavailableError: its store cannot be read now.
        """
        return await asyncio.to_thread(_checked, job, attachment, await self._read(job, attachment))

    async def responses(self, job: JobRecord, attachment: vision_pb2.Attachment) -> list[bytes]:
        """Return the serialized responses that carry an attachment's file. Raises as `read` does."""
        file = await self._read(job, attachment)
        return await asyncio.to_thread(lambda: messages_of(attachment.name, _checked(job, attachment, file)))

    async def _read(self, job: JobRecord, attachment: vision_pb2.Attachment) -> bytes:
        """Return the unchecked file, or no bytes if it is missing."""
        name, size, file = attachment.name, attachment.size_bytes, b""
        try:
            with suppress(NotFoundError, ItemTooLargeError):
                if is_blob_name(name, job.job_id):
                    file = await self._blobs.get_attachment(job.job_id, name, size)
                elif job.output is not None and is_output_name(name, job.job_id):
                    storage = self._outputs.of(job.spec.tenant)
                    file = await asyncio.to_thread(storage.read, f"{job.spec.output.uri}/{name}", size)
        except ZoofleetError as error:
            raise UnavailableError(f"a file of {job_name(job.job_id)} cannot be read: {error}") from None
        return file

    def loader(self, job: JobRecord) -> Load:
        """Return `read` for other threads than the event loop's. It raises only UnavailableError."""
        loop = asyncio.get_running_loop()

        def load(attachment: vision_pb2.Attachment) -> bytes:
            try:
                return asyncio.run_coroutine_threadsafe(self.read(job, attachment), loop).result(_LOAD_SECONDS)
            except (DataLossError, TimeoutError) as error:
                raise UnavailableError(str(error) or "the blob store did not respond") from None

        return load

    async def inlined(self, job: JobRecord, result: vision_pb2.Result) -> bytes:
        """Return a serialized result with its files in place of its attachments. Raises as `read` does."""
        for leaf in leaves_of(result):
            if leaf.HasField("attachment"):
                await asyncio.to_thread(reattach, leaf, await self.read(job, leaf.attachment))
        return result.SerializeToString()

    async def release(self, job_id: str, position: int) -> None:
        """Note that a reader has saved the attachments up to a position of the log."""
        await self._store.run("release_results", job=job_id, position=position)
