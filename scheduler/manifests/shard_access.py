"""Opens shards on a scheduler, and tells a forbidden shard from refused credentials."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import BinaryIO, Final

from zoofleet._inputs.file_views import differs, inspect
from zoofleet._storage.schemes import BUCKETS
from zoofleet._storage.storage import Storage
from zoofleet._storage.uris import shown, split
from zoofleet.errors import CredentialsError, DataLossError, PermissionDeniedError

_TRIED_SHARDS: Final = 8


def open_shard(
    storage: Storage, shards: Callable[[], Iterable[str]], uri: str, version: str = "", *, was_read: bool = False
) -> BinaryIO:
    """Open a shard. This blocks.

    Args:
        storage: what the job's tenant may read.
        shards: lists the job's shards.
        uri: the shard.
        version: the version that it must have; empty for any.
        was_read: whether the job has read a part of it.

    Raises:
        CredentialsError: a bucket refuses a shard that was read before, or refuses the other shards too.
        DataLossError: it has another version.
        ZoofleetError: what `Storage.open` raises.
    """
    storage.check(uri)
    try:
        file, found = storage.open_versioned(uri)
    except PermissionDeniedError as error:
        if split(uri).scheme not in BUCKETS:
            raise
        if was_read or _refuses_others(storage, shards, uri):
            raise CredentialsError(str(error)) from None
        file, found = storage.open_versioned(uri)  # access may have returned meanwhile
    if differs(found, version):
        file.close()
        raise DataLossError(f"{shown(uri)} has changed since the job listed it")
    return file


def _refuses_others(storage: Storage, shards: Callable[[], Iterable[str]], uri: str) -> bool:
    with suppress(PermissionDeniedError):
        others = list(islice((each for each in shards() if each != uri), _TRIED_SHARDS))
        errors = (inspect(storage, each).error for each in others)
        return bool(others) and all(isinstance(each, PermissionDeniedError | CredentialsError) for each in errors)
    return True
