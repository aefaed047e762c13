"""How far outputs are, as Redis has it: a typed API over the scripts `lua/output_*.lua`."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from google.rpc import status_pb2

from zoofleet._wire.names import job_name
from zoofleet._wire.status import to_status
from zoofleet.errors import AlreadyExistsError, ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import jobs_pb2, vision_pb2

PART_RESULTS: Final = 10_000
"""Most results in a part."""

_UNWRITTEN_PARTS: Final = 4
"""A job whose written results are dropped waits while this many parts are unwritten."""

_QUOTA_PARTS: Final = 16
"""The parts of such a job are small enough that this many fit into the quotas."""


@dataclass(frozen=True, slots=True)
class PartRule:
    """Where a part ends: with the result with which it reaches either limit.

    A job keeps the rule that it was made with, whatever the settings become.

    Attributes:
        results: the number of results.
        bytes: the number of bytes of serialized results.
    """

    results: int
    bytes: int

    def __str__(self) -> str:
        return f"{self.results}:{self.bytes}"

    @classmethod
    def parse(cls, text: str) -> PartRule:
        """Make one from its text."""
        results, _, size = text.partition(":")
        return cls(int(results), int(size))


def limits_of(tasks: Sequence[vision_pb2.Task], config: SchedulerConfig) -> tuple[int, int]:
    """Return the bytes of a part, and the bytes of results that may be unwritten: 0 if written results stay in Redis.

    Embeddings, tensors, and the label maps and flows of videos may be too large to keep twice. Tracking needs them
    kept: a takeover replays the whole log.
    """
    has_frame_files = any(t.HasField("video") and (t.HasField("segment") or t.HasField("estimate_flow")) for t in tasks)
    is_large = has_frame_files or _has_vectors(tasks)
    if not is_large or any(task.video.track for task in tasks):
        return config.output_part_bytes, 0
    quota = min(config.max_tenant_bytes, config.max_stored_bytes)
    part = min(config.output_part_bytes, quota // _QUOTA_PARTS + 1)
    return part, _UNWRITTEN_PARTS * part


def copy_limits(tasks: Sequence[vision_pb2.Task], config: SchedulerConfig) -> tuple[int, int]:
    """Return the bytes in Redis, of the tenant and of all, up to which a job keeps results that it could drop."""
    return (0, 0) if _has_vectors(tasks) else (config.max_tenant_bytes // 2, config.max_stored_bytes // 2)


def _has_vectors(tasks: Sequence[vision_pb2.Task]) -> bool:
    embeds = any(t.classify.embed or t.classify_clip.embed or t.detect.crop_task.classify.embed for t in tasks)
    return embeds or any(task.HasField("infer") for task in tasks)


def commit_interval(spec: jobs_pb2.Job, config: SchedulerConfig) -> float:
    """Return the seconds after which a job's results are committed, or 0. Only tables can take parts cut by time."""
    is_table = spec.output.format == jobs_pb2.Output.FORMAT_DELTA
    return config.table_commit_interval if is_table and not spec.tasks[0].HasField("video") else 0.0


def lock_of(spec: jobs_pb2.Job) -> str:
    """Return the name under which a job reserves its output. A job of videos and one of images may share a table."""
    shares = spec.output.format == jobs_pb2.Output.FORMAT_DELTA and spec.tasks[0].HasField("video")
    return f"{spec.output.uri}/_videos" if shares else spec.output.uri


def output_in_use(spec: jobs_pb2.Job, owner: str) -> AlreadyExistsError:
    """Return the error for a job whose output another job, given by its id, is writing."""
    is_table = spec.output.format == jobs_pb2.Output.FORMAT_DELTA
    advice = "wait for it or cancel it" if is_table else "choose an empty folder"
    name = job_name(owner)
    return AlreadyExistsError(f"{name} writes its output to {spec.output.uri[:200]!r}; {advice}", name)


async def check_unused(store: Store, spec: jobs_pb2.Job) -> None:
    """Raise AlreadyExistsError if another job is writing to a job's output."""
    if owner := await store.call("HGET", keys.OUTPUT_FOLDERS, lock_of(spec)):
        rule, end = await store.call("HMGET", keys.job(owner.decode()), "output:rule", "output:end")
        if rule and not end:
            raise output_in_use(spec, owner.decode())


@dataclass(frozen=True, slots=True)
class OutputRecord:
    """How far the output of a job is.

    Attributes:
        rule: where its parts end.
        cursor: where the next part begins in the log of results, as `log.py` writes it.
        parts: the number of parts that are written.
        written: the number of results in them.
        end: when writing ended, in milliseconds since the epoch; 0 before.
        error: why the last attempt failed; None where it did not.
        published: the parts that have their names. Only a job of ranges has others, which are staged.
        staged: the results in those others.
        drops: whether results may leave Redis once their part is written.
        dropped: the position of the last result that is only in the output; 0 for none.
        pruned: the number of rows that were pruned.
        prune_warning: why none were.
        notes: warnings for `Job.warnings`.
        replaced: the number of rows that were replaced.
        is_marked: whether its folder has a `FolderMark`.
    """

    rule: PartRule
    cursor: str
    parts: int
    written: int
    end: int
    error: status_pb2.Status | None
    published: int = 0
    staged: int = 0
    drops: bool = False
    dropped: int = 0
    pruned: int = 0
    prune_warning: str = ""
    notes: tuple[str, ...] = ()
    replaced: int = 0
    is_marked: bool = False

    @classmethod
    def parse(cls, fields: Mapping[bytes, bytes]) -> OutputRecord | None:
        """Make a record from the fields of the job's hash; None where the job has no output."""
        if b"output:rule" not in fields:
            return None
        error = fields.get(b"output:error")
        return cls(
            rule=PartRule.parse(fields[b"output:rule"].decode()),
            cursor=fields.get(b"output:cursor", b"0").decode(),
            parts=int(fields.get(b"output:parts", 0)),
            written=int(fields.get(b"output:written", 0)),
            end=int(fields.get(b"output:end", 0)),
            error=status_pb2.Status.FromString(error) if error else None,
            published=int(fields.get(b"output:published" if b"output:staged" in fields else b"output:parts", 0)),
            staged=int(fields.get(b"output:staged", 0)),
            drops=b"output:room" in fields,
            dropped=int(fields.get(b"output:dropped", 0)),
            pruned=int(fields.get(b"output:pruned", 0)),
            prune_warning=fields.get(b"output:warning", b"").decode(),
            notes=tuple(fields.get(b"output:notes", b"").decode().splitlines()),
            replaced=int(fields.get(b"output:replaced", 0)),
            is_marked=b"output:marked" in fields,
        )

    def add_to(self, output: jobs_pb2.Output) -> None:
        """Fill the fields in that only the server sets."""
        output.part_count = self.published
        output.written_count = self.written - self.staged
        output.pruned_count, output.prune_warning = self.pruned, self.prune_warning
        output.replaced_count = self.replaced
        if self.end:
            output.end_time.FromMilliseconds(self.end)
        if self.error is not None:
            output.error.CopyFrom(self.error)


@dataclass(frozen=True, slots=True)
class Ending:
    """How an output ended. The first four attributes are those of `OutputRecord`.

    Attributes:
        totals: the numbers of its parts and results, if Redis has counted others.
    """

    pruned: int = 0
    prune_warning: str = ""
    notes: Sequence[str] = ()
    replaced: int = 0
    totals: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Claim:
    """The right to write the next part of a job's output, until the lock expires.

    Attributes:
        job_id: the job's id, 32 hex digits.
        token: the fencing token. Once another replica has a later one, this one moves nothing on.
        is_overdue: whether results have waited for the job's `commit_interval`.
    """

    job_id: str
    token: bytes
    is_overdue: bool = False


class Progress:
    """The outputs in Redis. Every method raises what the methods of `Store` raise.

    Args:
        store: the connection to Redis.
        lock: the seconds for which a claim lasts without a renewal.
        timeout: the seconds of failures alone after which an output is given up.
    """

    def __init__(self, store: Store, lock: float, timeout: float) -> None:
        self._store = store
        self._lock_ms = round(lock * 1000)
        self._timeout_ms = round(timeout * 1000)

    async def claim(self) -> Claim | None:
        """Claim the output that has waited longest, or return None where none has anything to write."""
        while (claimed := await self._store.run("output_claim", self._lock_ms)) is not None:
            if claimed[0]:
                return Claim(claimed[0].decode(), claimed[1], bool(claimed[2]))
        return None

    async def renew(self, claim: Claim) -> bool:
        """Renew a claim, and return whether it still held."""
        return bool(await self._store.run("output_renew", claim.job_id, claim.token, self._lock_ms))

    async def finish_part(
        self,
        claim: Claim,
        cursor: str,
        results: int,
        entry: Mapping[str, Any],
        dropped_bytes: int = 0,
        limits: tuple[int, int] = (0, 0),
    ) -> bool:
        """Move an output on by a part whose files are complete, and end the claim.

        Args:
            claim: the claim.
            cursor: where the next part begins.
            results: the number of results in the part.
            entry: what the manifest says of the part.
            dropped_bytes: the size of the part's results if they may leave Redis, else 0.
            limits: the job's `copy_limits`.

        Returns:
            Whether the claim still held. If not, another replica writes the same part.
        """
        fields = (cursor, results, json.dumps(entry), dropped_bytes, *limits)
        return bool(await self._store.run("output_part", claim.job_id, claim.token, *fields))

    async def wait_for(self, claim: Claim, results: int, seconds: float = 0.0) -> None:
        """End a claim until so many results are there, the job has finished, or a result has waited any `seconds`."""
        await self._store.run("output_wait", claim.job_id, claim.token, results, round(1000 * seconds))

    async def fail(self, claim: Claim, error: ZoofleetError, limit: float = math.inf) -> bool:
        """Note a failure, and end the claim. After `limit` seconds or the timeout, fail the job and return True."""
        status = to_status(error).SerializeToString()
        outcome = await self._store.run(
            "output_fail", claim.job_id, claim.token, status, round(min(1000 * limit, self._timeout_ms))
        )
        return bool(outcome == b"GIVEN_UP")

    async def unmark(self, job_id: str) -> None:
        """Stop expecting a mark in a job's folder."""
        await self._store.call("HDEL", keys.job(job_id), "output:marked")

    async def end(self, claim: Claim, ending: Ending) -> None:
        """End an output of which all is written, so that its job may expire."""
        fields = (ending.pruned, ending.prune_warning, "\n".join(ending.notes), ending.replaced, *ending.totals)
        await self._store.run("output_end", claim.job_id, claim.token, *fields)

    async def publish(self, claim: Claim, results: int, entries: Sequence[Mapping[str, Any]]) -> None:
        """Replace the entries of the next staged parts, which now have their names, and end the claim."""
        await self._store.run("output_publish", claim.job_id, claim.token, results, *map(json.dumps, entries))

    async def parts(self, job_id: str, start: int = 0, stop: int = 0) -> list[dict[str, Any]]:
        """Return what the manifest says of each part that is written, from `start` on and before `stop` if given."""
        return [json.loads(entry) for entry in await self._store.call("LRANGE", keys.parts(job_id), start, stop - 1)]
