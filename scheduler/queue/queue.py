"""The durable queue: a typed API over the Lua scripts, each of which is one atomic step.

Each item and task gets exactly one result because every script that stores results sets a bit for the item and task,
and stores nothing where the bit was set. Leases only keep work from being done twice.
"""

from __future__ import annotations

import logging
from typing import Final

from zoofleet.scheduler.queue.access import Access
from zoofleet.scheduler.queue.leases import Leases
from zoofleet.scheduler.queue.ranges import Ranges
from zoofleet.scheduler.queue.submission import Submission

_log: Final = logging.getLogger(__name__)


class Queue(Submission, Leases, Ranges, Access):
    """The jobs in Redis, also to read.

    Every method raises UnavailableError where Redis does not answer, ResourceExhaustedError where it is out of memory,
    and InternalError where it refuses the command.

    Args:
        store: the connection to Redis.
        config: the scheduler's limits and times.
        blobs: the blob store; None for one that only this queue uses, which has nothing before it has joined.
    """

    async def migrate(self) -> None:
        """Bring what an earlier version left in Redis into the present form. Call it before anything else."""
        if jobs := await self._store.run("migrate"):
            _log.warning("migrated %d jobs from an earlier version", jobs)
