"""Items that were given up: kept for somebody to look at, and to run again."""

from __future__ import annotations

import asyncio
import json
import logging
import uuid
from collections import defaultdict
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from google.rpc import status_pb2

from zoofleet._wire.limits import MAX_ITEM_ID_BYTES
from zoofleet._wire.names import job_name, letter_name
from zoofleet.errors import (
    AbortedError,
    AlreadyExistsError,
    NotFoundError,
    ResourceExhaustedError,
    UnavailableError,
    ZoofleetError,
)
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.jobs.resumable_uploads import BrokenUploads
from zoofleet.scheduler.jobs.upload import Upload
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import LeasedItem
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import dead_letters_pb2, jobs_pb2, vision_pb2

_log: Final = logging.getLogger(__name__)

_PAGE: Final = 500
"""Dead letters that are looked at or deleted in one step."""

_FIELDS: Final = ("job", "tenant", "task", "item_id", "item_bytes", "error", "attempts", "pool")


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A dead letter, without its item.

    Attributes:
        letter_id: the id in its name: the time at which the item was given up, in microseconds since the epoch.
        job_id: the job that gave it up.
        tenant: that job's tenant.
        task: the resolved task that it was given up for, serialized.
        item_id: the item's id in that job.
        item_bytes: the bytes of the item.
        error: the result that it got, serialized.
        attempts: the number of attempts that counted against it.
        ttl: the seconds for which it is kept.
        pool: the pool that the job asked for, or "".
    """

    letter_id: str
    job_id: str
    tenant: str
    task: bytes
    item_id: str
    item_bytes: int
    error: bytes
    attempts: int
    ttl: float
    pool: str = ""

    def to_proto(self) -> dead_letters_pb2.DeadLetter:
        """Return the message that clients see."""
        letter = dead_letters_pb2.DeadLetter(
            name=letter_name(self.letter_id),
            job=job_name(self.job_id),
            tenant=self.tenant,
            item_id=self.item_id,
            task=vision_pb2.Task.FromString(self.task),
            error=status_pb2.Status.FromString(self.error),
            attempt_count=self.attempts,
            item_bytes=self.item_bytes,
            pool=self.pool,
        )
        letter.create_time.FromMicroseconds(int(self.letter_id))
        letter.expire_time.FromMicroseconds(int(self.letter_id) + round(self.ttl * 1e6))
        return letter


class DeadLetters:
    """The dead letters in Redis. The Lua prelude writes them in the step that gives their items up.

    Every method raises UnavailableError where Redis does not answer.

    Args:
        queue: the queue that they come from, and go back to.
        store: the connection to Redis.
        config: the scheduler's limits and times.
    """

    def __init__(self, queue: Queue, store: Store, config: SchedulerConfig) -> None:
        self._queue = queue
        self._store = store
        self._config = config
        self._broken_uploads = BrokenUploads(store, config)

    async def run(self) -> None:
        """Delete what has expired or is over a limit, until cancelled."""
        while True:
            try:
                while await self.sweep():
                    pass
            except ZoofleetError as error:
                _log.warning("cannot sweep dead letters: %s", error)
            await asyncio.sleep(self._config.sweep_interval)

    async def sweep(self) -> bool:
        """Delete some of what has expired or is over a limit, and return whether there is more."""
        config = self._config
        expired, surplus, more = await self._store.run(
            "sweep_letters", round(config.dead_letter_ttl * 1000), config.max_dead_letters, config.max_dead_letter_bytes
        )
        if surplus:
            _log.warning("dropped the %d oldest dead letters of tenants over their limit", surplus)
        if expired:
            _log.info("dropped %d expired dead letters", expired)
        return bool(more)

    async def list_page(self, tenant: str, before: str, count: int) -> tuple[list[DeadLetter], str]:
        """Return a page of dead letters, the newest first.

        Args:
            tenant: the tenant whose dead letters are listed; those of all tenants where empty.
            before: the end of the previous page, empty for the first page.
            count: the most dead letters in the page, 1 or more.

        Returns:
            The dead letters, and the end of the page, which is empty for the last one.
        """
        index = keys.tenant_letters(tenant) if tenant else keys.LETTERS
        newest = f"({before}" if before else "+inf"
        found = await self._store.call("ZREVRANGEBYSCORE", index, newest, "-inf", "LIMIT", 0, count + 1)
        ids = [letter_id.decode() for letter_id in found[:count]]
        return list((await self.read(ids)).values()), ids[-1] if len(found) > count else ""

    async def get(self, letter_id: str) -> DeadLetter:
        """Return a dead letter.

        Raises:
            NotFoundError: there is no such dead letter, or it has expired.
        """
        letters = await self.read([letter_id])
        if not letters:
            raise letter_not_found(letter_id)
        return letters[letter_id]

    async def read_item(self, letter_id: str) -> vision_pb2.Item:
        """Return the item of a dead letter.

        Raises:
            NotFoundError: there is no such dead letter, or it has expired.
            DataLossError: the blob store has lost the item.
        """
        item_id, data = await self._store.call("HMGET", keys.letter(letter_id), "item_id", "item")
        if data is None:
            raise letter_not_found(letter_id)
        kept = LeasedItem(0, item_id.decode(), data)
        item = vision_pb2.Item.FromString(await self._queue.read_item(kept) if kept.blob else data)
        item.item_id = kept.item_id
        return item

    async def select(self, tenant: str) -> AsyncGenerator[list[str]]:
        """Yield the ids of all dead letters of a tenant, of all where empty: a tenant at a time, the oldest first."""
        tenants = [tenant.encode()] if tenant else sorted(await self._store.call("HKEYS", keys.LETTER_BYTES))
        for one in tenants:
            found = await self._store.call("ZRANGE", keys.tenant_letters(one.decode()), 0, -1)
            yield [letter_id.decode() for letter_id in found]

    async def delete(self, ids: Sequence[str]) -> int:
        """Delete dead letters, and return how many were there."""
        return sum([await self._store.run("drop_letters", *page) for page in _pages(ids)])

    async def requeue(self, ids: Sequence[str], request_id: str) -> list[str]:
        """Make jobs of dead letters, one for each tenant, task, pool and output, and return the ids of the jobs.

        Each dead letter goes in the step that publishes its job. So none is lost and none runs in two jobs, wherever
        this is cut off; a second call with the same request id makes the jobs that are still to be made.

        Args:
            ids: the dead letters.
            request_id: the request's UUID.

        Raises:
            NotFoundError: one of the dead letters is not there; nothing has changed.
            ResourceExhaustedError: the tenant has as many unfinished jobs as it may, or too many bytes.
            AbortedError: another call has taken some of them away meanwhile.
        """
        jobs, _ = await self._made(request_id)
        letters = await self.read(ids)
        if not jobs:
            for letter_id in ids:
                if letter_id not in letters:
                    raise letter_not_found(letter_id)
        await self._make_jobs(letters.values(), request_id, jobs)
        return jobs

    async def requeue_all(self, tenant: str, request_id: str) -> list[str]:
        """Do the same with all dead letters of a tenant, of all where empty. One over its quota stops no other."""
        jobs, newest = await self._made(request_id)
        refusal = None
        async for ids in self.select(tenant):
            # What was given up since the first job was made is no part of the request.
            letters = await self.read([letter_id for letter_id in ids if int(letter_id) < newest])
            try:
                await self._make_jobs(letters.values(), request_id, jobs)
            except ResourceExhaustedError as error:
                refusal = refusal or error
        if refusal is not None:
            raise refusal
        return jobs

    async def _made(self, request_id: str) -> tuple[list[str], float]:
        """Return the jobs that a requeue has made so far, and when it made the first one, in microseconds."""
        jobs: list[str] = []
        while job := await self._store.call("HGET", keys.request(_numbered(request_id, len(jobs))), "job"):
            jobs.append(job.decode())
        created = await self._store.call("HGET", keys.job(jobs[0]), "create") if jobs else None
        return jobs, float("inf") if created is None else (int(created) + 1) * 1000

    async def _make_jobs(self, letters: Iterable[DeadLetter], request_id: str, jobs: list[str]) -> None:
        """Make jobs of dead letters, and add their ids to those of the jobs that the request has made."""
        most = self._config.max_job_items
        groups = defaultdict(list)
        outputs: dict[str, jobs_pb2.Job | None] = {}
        for letter in letters:
            if letter.job_id not in outputs:
                outputs[letter.job_id] = await self._output_of(letter)
            origin = "" if outputs[letter.job_id] is None else letter.job_id
            groups[letter.tenant, letter.task, letter.pool, origin].append(letter)
        for group in groups.values():
            for start in range(0, len(group), most):
                request = _numbered(request_id, len(jobs))
                jobs.append(await self._make_job(group[start : start + most], request, outputs[group[0].job_id]))

    async def _output_of(self, letter: DeadLetter) -> jobs_pb2.Job | None:
        """Return the output and columns of a dead letter's job, or None if it had no output."""
        data, findings = await self._store.call("HMGET", keys.letter(letter.letter_id), "spec", "findings")
        if data is None:  # an older scheduler wrote the dead letter
            data = await self._store.call("HGET", keys.job(letter.job_id), "spec")
        spec = jobs_pb2.Job.FromString(data or b"")
        if not spec.HasField("output"):
            return None
        for column, kind in zip(spec.columns, json.loads(findings or "{}").get("types", ()), strict=False):
            column.type = kind
        amends = spec.output.amends or job_name(letter.job_id)
        output = jobs_pb2.Output(uri=spec.output.uri, format=spec.output.format, amends=amends)
        return jobs_pb2.Job(output=output, columns=spec.columns)

    async def _make_job(self, letters: Sequence[DeadLetter], request_id: str, amended: jobs_pb2.Job | None) -> str:
        """Send the items of dead letters in as a client would, and return the job's id."""
        first = letters[0]
        job = jobs_pb2.Job(tasks=[vision_pb2.Task.FromString(first.task)], tenant=first.tenant, pool=first.pool)
        spec = jobs_pb2.JobSpec(job=job, request_id=request_id)
        upload = Upload(self._queue, self._broken_uploads, self._config, spec, amended=amended)
        names = _Names()
        try:
            await upload.begin()
            for letter in letters:
                item = await self.read_item(letter.letter_id)
                item.item_id = names.unique(letter.item_id)
                item.ClearField("deadline")  # it was that of the first job
                await upload.add(jobs_pb2.CreateJobRequest(item=item))
            return (await upload.finish([letter.letter_id for letter in letters])).job_id
        except (AlreadyExistsError, NotFoundError) as error:
            raise AbortedError(f"another call is removing some of these dead letters; try again: {error}") from None
        finally:
            with suppress(UnavailableError):  # then it expires
                await upload.close()

    async def read(self, ids: Sequence[str]) -> dict[str, DeadLetter]:
        """Return those of the dead letters that are there, by id."""
        letters = {}
        for page in _pages(ids):
            rows = await self._store.call_many([("HMGET", keys.letter(letter_id), *_FIELDS) for letter_id in page])
            for letter_id, row in zip(page, rows, strict=True):
                job_id, tenant, task, item_id, item_bytes, error, attempts, pool = row
                if job_id is not None:
                    letters[letter_id] = DeadLetter(
                        letter_id=letter_id,
                        job_id=job_id.decode(),
                        tenant=tenant.decode(),
                        task=task,
                        item_id=item_id.decode(),
                        item_bytes=int(item_bytes),
                        error=error,
                        attempts=int(attempts),
                        ttl=self._config.dead_letter_ttl,
                        pool=await self._pool_of(job_id.decode()) if pool is None else keys.plain_pool(pool.decode()),
                    )
        return letters

    async def _pool_of(self, job_id: str) -> str:
        """Return a job's pool, for a dead letter that an older scheduler wrote without it."""
        return keys.pool_of(await self._store.call("HGET", keys.job(job_id), "model:0") or b"")


class _Names:
    """Gives the items of one job different ids, since several jobs may have had the same ones."""

    def __init__(self) -> None:
        self._taken: set[str] = set()
        self._repeats: dict[str, int] = defaultdict(int)

    def unique(self, item_id: str) -> str:
        """Return the id, with `~2`, `~3` and so on after it where it is taken."""
        name = item_id
        while name in self._taken:
            self._repeats[item_id] += 1
            suffix = f"~{self._repeats[item_id] + 1}"
            name = item_id.encode()[: MAX_ITEM_ID_BYTES - len(suffix)].decode(errors="ignore") + suffix
        self._taken.add(name)
        return name


def _pages(ids: Sequence[str]) -> list[Sequence[str]]:
    return [ids[start : start + _PAGE] for start in range(0, len(ids), _PAGE)]


def _numbered(request_id: str, number: int) -> str:
    """Return the request id of the job with this number, from 0, of those that a requeue makes."""
    return str(uuid.uuid5(uuid.UUID(request_id), str(number)))


def letter_not_found(letter_id: str) -> NotFoundError:
    """Return the error for a dead letter that is not there, or not for the caller."""
    name = letter_name(letter_id)
    return NotFoundError(f"no dead letter is named '{name}', or it has expired", name)
