"""What a stream says of itself: whether anybody waits for its items one by one, its name, its pool, and whose it is."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from zoofleet._wire.names import check_pool
from zoofleet._wire.tracing import passed_on

__all__ = [
    "BULK_METADATA",
    "EACH_ITEM",
    "is_bulk",
    "name_metadata",
    "name_of",
    "pool_metadata",
    "pool_of",
    "size_metadata",
    "size_of",
    "tenant_metadata",
    "tenant_of",
    "traffic_metadata",
]

_KEY: Final = "zoofleet-traffic"

_BULK: Final = "bulk"

_NAME_KEY: Final = "zoofleet-stream"

_TENANT_KEY: Final = "zoofleet-tenant"

_POOL_KEY: Final = "zoofleet-pool"

_SIZE_KEY: Final = "zoofleet-video-bytes"

EACH_ITEM: Final = "*"
"""What a stream says in the place of a tenant where each item has its own (`Item.tenant`)."""

BULK_METADATA: Final = ((_KEY, _BULK),)
"""The metadata of a stream whose items yield to those of other streams, such as the scheduler's streams of jobs."""


def is_bulk(metadata: Iterable[tuple[str, Any]] | None) -> bool:
    """Return whether a call's metadata says that its items yield to others. Values that are not known say nothing."""
    return (_KEY, _BULK) in tuple(metadata or ())


def traffic_metadata(metadata: Iterable[tuple[str, Any]] | None) -> tuple[tuple[str, str], ...]:
    """Return what of a client's metadata goes on to the worker, with the trace of the call that is served."""
    return (*(BULK_METADATA if is_bulk(metadata) else ()), *size_metadata(size_of(metadata)), *passed_on(metadata))


def size_metadata(size: int) -> tuple[tuple[str, str], ...]:
    """Return the metadata that announces a video's size in bytes. Unlike a field, older servers ignore it."""
    return ((_SIZE_KEY, str(size)),) if size else ()


def size_of(metadata: Iterable[tuple[str, Any]] | None) -> int:
    """Return the size that a call's metadata announces, or 0."""
    text = next((str(value) for key, value in metadata or () if key == _SIZE_KEY), "")
    return int(text[:20]) if text.isdecimal() else 0


def name_metadata(name: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata that name a stream, so that `CancelItems` finds it. Names must not be guessed by others."""
    return ((_NAME_KEY, name),)


def name_of(metadata: Iterable[tuple[str, Any]] | None) -> str:
    """Return the name that a call's metadata give its stream; empty where they give none."""
    return next((str(value) for key, value in metadata or () if key == _NAME_KEY), "")


def pool_metadata(pool: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata by which a direct call asks a scheduler for a worker of a pool."""
    return ((_POOL_KEY, check_pool(pool)),) if pool else ()


def pool_of(metadata: Iterable[tuple[str, Any]] | None) -> str:
    """Return the pool that a call's metadata ask for, or "". Raises InvalidArgumentError for a malformed name."""
    return check_pool(next((str(value) for key, value in metadata or () if key == _POOL_KEY), ""))


def tenant_metadata(tenant: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata by which a scheduler tells a worker whose stream it is, or `EACH_ITEM`."""
    return ((_TENANT_KEY, tenant),) if tenant else ()


def tenant_of(metadata: Iterable[tuple[str, Any]] | None) -> str:
    """Return the tenant that a call's metadata name, or `EACH_ITEM`; empty where they name none."""
    return next((str(value) for key, value in metadata or () if key == _TENANT_KEY), "")
