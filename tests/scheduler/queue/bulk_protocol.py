"""The model of the queue's protocol, with jobs from manifests, results in the blob store, and outputs."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from hypothesis import strategies as st
from hypothesis.stateful import precondition, rule
from tests.scheduler.queue.protocol import CONFIG, FAILED, TTL, Known, Protocol, data_of, pick
from tests.support.scheduler.invariants import Dump
from tests.support.scheduler.queue_steps import MODEL, OTHER_MODEL, spec_of

from zoofleet._wire.kinds import resolve
from zoofleet.errors import AbortedError, InternalError, JobNotFoundError, ResourceExhaustedError
from zoofleet.scheduler.manifests.window import Window
from zoofleet.scheduler.outputs.log import Slice, read_slice
from zoofleet.scheduler.queue.output_state import Claim, Ending, PartRule, Progress
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import JobRecord, NewJob, StagedItem, StoredResult
from zoofleet.scheduler.store import keys
from zoofleet.v1 import jobs_pb2, vision_pb2

_STORE: Final = "blobs"
_PART: Final = PartRule(3, 10**9)
_ALL: Final = PartRule(10**9, 10**9)


@dataclass
class _Known(Known):
    manifests: dict[str, tuple[int, int]] = field(default_factory=dict)
    """How many items a manifest lists, and a bit for each that is an error."""
    archived: dict[str, list[dict[str, bytes]]] = field(default_factory=dict)
    """Results that left Redis, as they stood there."""
    written: dict[str, list[bytes]] = field(default_factory=dict)
    """Results in the parts of outputs that Redis knows of."""


class _Queue(Queue):
    """The queue, with a blob store that only has segments."""

    segments: dict[str, Sequence[StoredResult]]

    async def _get_segment(self, job: JobRecord, name: str) -> list[StoredResult]:
        return list(self.segments[name])


class BulkProtocol(Protocol):
    """The same parties, with those that read manifests, move results and write outputs."""

    LEFT = Protocol.LEFT | {"blobs:store", "blobs:trash"}

    def __init__(self) -> None:
        super().__init__()
        self.known: _Known = _Known()
        self.queue: _Queue = _Queue(self.store, CONFIG)
        self.queue.segments = {}
        self.window = Window(self.store, CONFIG)
        self.outputs = Progress(self.store, 200.0, 3000.0)
        self.writing: list[tuple[Claim, Slice]] = []
        self.do(self.store.call("SET", keys.BLOB_STORE, _STORE))

    # Manifests ------------------------------------------------------------------------------------------------------

    @rule(
        tenant=st.sampled_from(["a", "b"]),
        models=st.sampled_from([(MODEL,), (MODEL, OTHER_MODEL)]),
        total=st.integers(1, 12),
        failed=st.sampled_from([0, 0, 1, 0b1010, 0b111111111111]),
        share=st.sampled_from([None, None, 0.5]),
        has_output=st.booleans(),
    )
    def name_a_manifest(
        self, tenant: str, models: tuple[str, ...], total: int, failed: int, share: float | None, has_output: bool
    ) -> None:
        job_id = uuid.uuid4().hex
        tasks = [resolve(vision_pb2.Task(model=model))[0] for model in models]
        spec = spec_of(*tasks, tenant=tenant, ttl=TTL, manifest_uri="file:///list.txt", max_item_retries=2)
        if share is not None:
            spec.max_error_share = share
        if has_output:
            spec.output.CopyFrom(jobs_pb2.Output(uri=f"file:///{job_id}"))
        try:
            self.do(self.queue.publish(NewJob(job_id, spec, "", job_id, None, 0)))
        except ResourceExhaustedError:
            return
        self.known.jobs[job_id] = {index: data_of(job_id, index) for index in range(total)}
        self.known.manifests[job_id] = total, failed

    @property
    def unread(self) -> list[str]:
        """Jobs that may get further items."""
        return [job_id for job_id in self.known.manifests if job_id in self.known.jobs.keys() - self.known.expiring]

    @precondition(lambda self: self.unread)
    @rule(which=st.integers(0, 99), count=st.integers(0, 5), size=st.sampled_from([2, 6, 20]), is_late=st.booleans())
    def read_on(self, which: int, count: int, size: int, is_late: bool) -> None:
        self._read_on(pick(self.unread, which), count, size, is_late)

    def _read_on(self, job_id: str, count: int, size: int, is_late: bool = False) -> None:
        """Add the next items of a manifest, or some that are there already, as one does whose answer was lost."""
        total, failed = self.known.manifests[job_id]
        self.do(self.window.share("scheduler", 5.0, []))
        try:
            job = self.do(self.queue.get(job_id))
            is_late = is_late and job.items > 0
            first = job.items - is_late
            items = [
                StagedItem(f"i{index}", b"", FAILED)
                if failed >> index & 1
                else StagedItem(f"i{index}", data_of(job_id, index))
                for index in range(first, min(first + count, total))
            ]
            complete = first + len(items) == total
            self.do(self.window.extend(job, first, items, window=size, complete=complete))
        except JobNotFoundError:
            return
        except AbortedError:
            assert is_late, "items were refused that come next"
            return
        assert not is_late, "items were taken twice"

    # Results in the blob store --------------------------------------------------------------------------------------

    @precondition(lambda self: self.known.logs)
    @rule(which=st.integers(0, 99), count=st.integers(1, 5))
    def archive(self, which: int, count: int) -> None:
        job_id = pick(list(self.known.logs), which)
        before = self.known.archived.get(job_id, [])
        try:
            job = self.do(self.queue.get(job_id))
        except JobNotFoundError:
            return
        results = self.do(self.queue.read_held(job, len(before), count, 10**6))
        if not results:
            return
        name, size = uuid.uuid4().hex, sum(len(result.data) for result in results)
        self.queue.segments[name] = results
        self.do(self.store.run("mark", job_id, name, 600_000))
        ends = results[0].position, results[-1].position
        assert self.do(self.store.run("archive", job_id, name, *ends, name, size, size, 10**9, _STORE)) == b"OK"
        self.do(self.store.call("DEL", f"{keys.job(job_id)}:archiving"))  # the archiver's lock ends
        self.known.archived[job_id] = self.known.logs[job_id][: ends[1]]

    def read_dump(self) -> Dump:
        """Read all keys, with the logs as if nothing had left Redis."""
        dump = super().read_dump()
        for job_id, job in dump.jobs.items():
            if moved := job.number("archived"):
                fields = {name: value for name, value in job.fields.items() if name != "archived"}
                ids = job.ids
                if "output:dropped" in fields:  # a quota needed the space of results that the output has
                    assert job.number("output:written") >= moved
                    self.known.archived[job_id] = self.known.logs[job_id][:moved]
                    ids = [f"i{index}" for index in range(job.number("base"), job.number("items"))]
                log = self.known.archived[job_id][:moved] + job.log
                dump.jobs[job_id] = dataclasses.replace(job, fields=fields, log=log, ids=ids)
        return dump

    # Outputs --------------------------------------------------------------------------------------------------------

    @rule()
    def begin_a_part(self) -> None:
        claim = self.do(self.outputs.claim())
        if claim is not None:
            job = self.do(self.queue.get(claim.job_id))
            assert job.output is not None
            part = self.do(read_slice(self.queue, job, job.output.cursor, _PART))
            self.writing.append((claim, part))

    @precondition(lambda self: self.writing)
    @rule(which=st.integers(0, 99), fails=st.sampled_from([False, False, False, True]), times=st.integers(1, 2))
    def end_a_part(self, which: int, fails: bool, times: int) -> None:
        """Of any part that was ever begun, so that many writers come late; again where the answer was lost."""
        for _ in range(times):
            self._end_a_part(which, fails)

    def _end_a_part(self, which: int, fails: bool = False) -> None:
        claim, part = pick(self.writing, which)
        written = self.known.written.setdefault(claim.job_id, [])
        if fails:
            self.do(self.outputs.fail(claim, InternalError("no disk")))
        elif not part.complete:
            self.do(self.outputs.wait_for(claim, min(2 * len(part.results) + 1, _PART.results)))
        elif part.results:
            if self.do(self.outputs.finish_part(claim, part.cursor, len(part.results), {})):
                written += part.results
        elif self.do(self.outputs.renew(claim)):
            self.do(self.outputs.end(claim, Ending()))
            job = self.do(self.queue.get(claim.job_id))
            log = self.do(read_slice(self.queue, job, "0", _ALL)).results
            assert written == list(log), "an output is not what the log says"
            assert len(log) == job.results, "an output lacks results"

    def go_on(self) -> None:
        """Read manifests on, and write outputs."""
        for job_id in self.unread:
            self._read_on(job_id, 5, 20)
        begun = -1
        while begun != len(self.writing):
            begun = len(self.writing)
            self.begin_a_part()
            if begun != len(self.writing):
                self._end_a_part(0)
