"""Uploads that broke off, and how they go on.

How far an upload has come is stored with each batch of its items, in the same step. A client that comes back with the
request id hears it, and goes on under the id of a new job: whoever still writes to the old one, such as a call that has
not noticed that its client is gone, writes nothing more. So two uploads never mix.
"""

from __future__ import annotations

from dataclasses import dataclass

from zoofleet.errors import AbortedError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store


@dataclass(frozen=True, slots=True)
class Progress:
    """How far an upload has come.

    Attributes:
        request_id: the client's UUID for it.
        spec: the digest of what the client asks for.
        items: the digest of the items that are staged.
        item_count: the number of those items.
        data_count: the number of those that have data.
        job_id: the job that it was to become; empty for one that was published.
    """

    request_id: str
    spec: str
    items: str
    item_count: int
    data_count: int
    job_id: str = ""

    def __str__(self) -> str:
        return f"{self.request_id} {self.spec} {self.items} {self.item_count} {self.data_count}"

    @classmethod
    def parse(cls, text: str, job_id: str = "") -> Progress:
        """Make it from its text."""
        request_id, spec, items, item_count, data_count = text.split(" ")
        return cls(request_id, spec, items, int(item_count), int(data_count), job_id)


class BrokenUploads:
    """The uploads in Redis that somebody may go on with.

    Args:
        store: the connection to Redis.
        config: the scheduler's settings.
    """

    def __init__(self, store: Store, config: SchedulerConfig) -> None:
        self._store = store
        self._config = config

    async def find(self, request_id: str) -> Progress | None:
        """Return how far the upload with this request id has come, or None where there is none to go on with."""
        job_id = await self._store.call("GET", keys.upload(request_id))
        if job_id is None:
            return None
        name = job_id.decode()
        text, count = await self._store.call_many([("GET", keys.progress(name)), ("LLEN", keys.ids(name))])
        progress = None if text is None else Progress.parse(text.decode(), name)
        return progress if progress is not None and progress.item_count == count else None

    async def take_over(self, progress: Progress, job_id: str) -> None:
        """Go on with an upload under the id of a new job.

        Raises:
            AbortedError: it has expired, or somebody else has gone on with it.
        """
        timeout = round(self._config.upload_timeout * 1000)
        if not await self._store.run(
            "resume_upload", progress.request_id, progress.job_id, job_id, progress.item_count, timeout
        ):
            raise AbortedError("the upload has expired, or another call has resumed it; try again")

    async def leave(self, job_id: str) -> None:
        """Leave an upload to whoever comes back for it, until it expires or its room is needed."""
        await self._store.run("leave", job_id)
