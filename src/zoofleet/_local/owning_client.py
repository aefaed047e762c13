"""`local_cluster`: a client that owns a temporary cluster."""

from __future__ import annotations

import atexit
import functools
import os
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from zoofleet._client.client import Client
from zoofleet._local.temporary import TemporaryCluster
from zoofleet._wire.credentials import Credentials

__all__ = ["local_cluster"]

_P = ParamSpec("_P")
_T = TypeVar("_T")


def local_cluster() -> OwningClient:
    """Start a cluster on this machine, and return a `Client` that owns it.

    The cluster runs until `close()`, the end of the client's `with` block, or the end of this process. Any thread or
    notebook cell may use the client. For an `AsyncClient` or another process, use the client's `address`.

    The cluster has a worker for each GPU, or one for the CPU, and reads the environment variables of `zoofleet up`. It
    shares the added models and caches of `zoofleet up`, but none of its jobs or cameras. Its own jobs end with it.

    Raises:
        FailedPreconditionError: this is not Linux, the `up` extra is not installed, or the data directory is unusable.
        UnavailableError: a server did not start.
    """
    cluster = TemporaryCluster()
    try:
        return OwningClient(cluster)
    except BaseException:
        cluster.close()
        raise


class OwningClient(Client):
    """A client that stops its cluster when it is closed."""

    def __init__(self, cluster: TemporaryCluster) -> None:
        super().__init__(cluster.wait_ready(), credentials=Credentials())
        self._cluster = cluster
        self._owner = os.getpid()
        atexit.register(self.close)

    def close(self) -> None:
        """Close the connection and stop the cluster. In a forked child, do nothing."""
        if os.getpid() != self._owner:
            return
        atexit.unregister(self.close)
        try:
            super().close()
        finally:
            self._cluster.close()

    def __call__(self, function: Callable[_P, _T]) -> Callable[_P, _T]:
        """Decorate a function so that each call has a cluster of its own, instead of this one."""
        self.close()

        @functools.wraps(function)
        def with_cluster(*args: _P.args, **kwargs: _P.kwargs) -> _T:
            with local_cluster():
                return function(*args, **kwargs)

        return with_cluster
