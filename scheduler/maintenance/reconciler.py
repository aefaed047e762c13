"""Repairs inconsistent keys in Redis after a failover or another loss of data."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from zoofleet.errors import ZoofleetError
from zoofleet.scheduler.store.store import Store

_log: Final = logging.getLogger(__name__)

_PAGE: Final = 100
"""Approximate number of keys that are scanned in one step."""

_PAUSE: Final = 0.01
"""Seconds to pause between steps, so that Redis can serve other clients."""


async def repair(store: Store) -> tuple[int, int]:
    """Scan all keys and repair inconsistencies, if the Redis server process has changed since the last scan.

    Returns:
        The number of runs of items that were requeued, and the number of orphaned keys and members that were deleted.
    """
    requeued = dropped = 0
    while True:
        more, *found = await store.run("repair", _PAGE)
        requeued, dropped = requeued + found[0], dropped + found[1]
        if not more:
            return requeued, dropped
        await asyncio.sleep(_PAUSE)


async def keep_repaired(store: Store, pause: float) -> None:
    """Repair the data in Redis whenever its server process changes, until cancelled.

    Args:
        store: the connection to Redis.
        pause: the seconds between checks for a new Redis server process.
    """
    mended = b""
    while True:
        if (process := store.process) != mended:
            try:
                requeued, dropped = await repair(store)
            except ZoofleetError as error:
                _log.info("cannot reconcile the data in Redis yet: %s", error)
            else:
                mended = process
                if requeued or dropped:
                    _log.warning(
                        "recovered from data loss: requeued %d runs, deleted %d orphaned entries", requeued, dropped
                    )
        await asyncio.sleep(pause)
