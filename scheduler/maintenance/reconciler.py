"""Repairs what does not fit together after a failover or another loss of data."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from zoofleet.errors import ZoofleetError
from zoofleet.scheduler.store.store import Store

_log: Final = logging.getLogger(__name__)

_PAGE: Final = 100
"""About how many keys are looked at in one step."""

_PAUSE: Final = 0.01
"""Seconds between two steps, in which Redis serves others."""


async def mend(store: Store) -> tuple[int, int]:
    """Look through all keys if another Redis process answers than the last time, and repair what does not fit.

    Returns:
        How many runs of items were put up for leasing again, and how many keys and members had lost their job.
    """
    requeued = dropped = 0
    while True:
        more, *found = await store.run("mend", _PAGE)
        requeued, dropped = requeued + found[0], dropped + found[1]
        if not more:
            return requeued, dropped
        await asyncio.sleep(_PAUSE)


async def keep_mended(store: Store, pause: float) -> None:
    """Mend the store after each loss of data, until cancelled.

    Args:
        store: the connection to Redis.
        pause: the seconds between looking whether another process answers.
    """
    mended = b""
    while True:
        if (process := store.process) != mended:
            try:
                requeued, dropped = await mend(store)
            except ZoofleetError as error:
                _log.info("cannot reconcile the data in Redis yet: %s", error)
            else:
                mended = process
                if requeued or dropped:
                    _log.warning(
                        "recovered from data loss: requeued %d runs, deleted %d orphaned entries", requeued, dropped
                    )
        await asyncio.sleep(pause)
