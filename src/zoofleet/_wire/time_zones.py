"""Time zones by their IANA names."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from zoofleet.errors import InvalidArgumentError


def time_zone(name: str) -> ZoneInfo:
    """Return a time zone. Raises InvalidArgumentError for an unknown name."""
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError, ImportError, TypeError):
        raise InvalidArgumentError(
            f"the time zone {name[:80]!r} is unknown; accepted: an IANA name, such as Europe/Berlin or UTC", "time_zone"
        ) from None


def local_time_zone() -> str:
    """Return the name of this machine's time zone, or `UTC` if it has none."""
    setting = os.environ.get("TZ", "/etc/localtime").removeprefix(":")
    name = str(Path(setting).resolve()).rpartition("zoneinfo/")[2] if setting.startswith("/") else setting
    with suppress(InvalidArgumentError):
        return time_zone(name).key
    return "UTC"
