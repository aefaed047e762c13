"""Records which workers cannot read a job's files."""

from __future__ import annotations

from zoofleet._wire.status import to_status
from zoofleet.errors import ZoofleetError
from zoofleet.scheduler.queue.job_control import JobControl, milliseconds


class Access(JobControl):
    """The part of `Queue` that keeps a job's work away from such workers."""

    async def exclude(self, job_id: str, worker_id: str, seconds: float) -> None:
        """Lease nothing of a job to a worker for some seconds. With 0, end its exclusion."""
        await self._store.run("exclude", job=job_id, worker=worker_id, duration_ms=seconds and milliseconds(seconds))

    async def warn(self, job_id: str, topic: str, warning: str) -> bool:
        """Add a warning to a job, and return True if it is the first on its topic, such as a worker."""
        return bool(await self._store.run("warn", job=job_id, topic=topic, warning=warning))

    async def note_unreadable(self, job_id: str, reason: ZoofleetError) -> float:
        """Give a job a wait reason until its next success, and return for how many seconds it has had one."""
        waited: int = await self._store.run("unreadable", job=job_id, reason=to_status(reason).SerializeToString())
        return waited / 1000
