"""Whether the user of Redis may do all that the scheduler does, and the ACL that lets it."""

from __future__ import annotations

import re
from typing import Final

from zoofleet.errors import UnavailableError
from zoofleet.scheduler.store import keys, scripts
from zoofleet.scheduler.store.store import Store

__all__ = ["RULES", "check_rights"]

RULES: Final = (
    f"~{keys.ROOT}* resetchannels &{keys.EVENTS} +@read +@write +@scripting +@pubsub +@connection -@admin -@dangerous "
    "+info +time +wait +asking +command +cluster|slots"
)
"""The rules for `ACL SETUSER` that suffice, whatever the set-up."""

_COMMAND: Final = re.compile(r"redis\.p?call\('([A-Z]+)'")


def commands() -> list[str]:
    """Return the names of the commands that our scripts run."""
    sources = (scripts.prelude(), *scripts.sources().values())
    return sorted({name for source in sources for name in _COMMAND.findall(source)})


async def check_rights(store: Store) -> None:
    """Try every command that the scheduler needs, on a key that is deleted again.

    Raises:
        UnavailableError: some are refused, or Redis is away; names the commands, the keys and the rules that it takes.
    """
    needed = f"it needs the rules '{RULES}' (ACL SETUSER)"
    try:
        missing = [name.decode() for name in await store.run("rights", *commands())]
        await store.try_events()
    except UnavailableError as error:
        if "NOPERM" in str(error):
            raise UnavailableError(
                f"the Redis user may not run scripts on the keys {keys.ROOT}*, or may not subscribe to the channel "
                f"{keys.EVENTS}; {needed}"
            ) from error
        raise
    if missing:
        raise UnavailableError(f"the Redis user may not use {', '.join(missing)} on the keys {keys.ROOT}*; {needed}")
