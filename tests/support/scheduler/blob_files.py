"""The files of a scheduler's blob store."""

from __future__ import annotations

import glob
from pathlib import Path

from tests.support.scheduler.cluster import Cluster
from tests.support.waiting import until

from zoofleet.scheduler.store import keys


def files(folder: Path, kind: str = "*") -> list[Path]:
    """The files of items and results in a blob store."""
    # Not Path.glob, which fails where a folder goes meanwhile.
    return [path for path in map(Path, glob.glob(f"{folder}/*/{kind}/*/*")) if path.is_file()]  # noqa: PTH207


async def all_gone(cluster: Cluster, folder: Path) -> None:
    """Wait until neither the store nor Redis has anything left of items and results."""

    async def gone() -> bool:
        counters = (f"{keys.ROOT}:blobs:held", keys.BLOB_BYTES, keys.BLOB_TRASH)
        return not files(folder) and not await cluster.store.call("EXISTS", *counters)

    await until(gone)
