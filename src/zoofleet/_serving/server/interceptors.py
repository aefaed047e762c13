"""What each call of our servers goes through before its method."""

from __future__ import annotations

from collections.abc import Iterator

import grpc.aio

from zoofleet._serving.auth.access import Access
from zoofleet._serving.auth.limits import LimitSettings
from zoofleet._serving.auth.local_peer import OwnUserOnly
from zoofleet._serving.auth.revocations import UnrevokedOnly
from zoofleet._serving.handlers import Outermost, RequestCheck
from zoofleet._serving.telemetry.traced_calls import TracedCalls
from zoofleet._wire.tracing import is_traced

__all__ = ["interceptors"]


def interceptors(
    config: LimitSettings, callers: str, *, obeys_cluster: bool = False
) -> Iterator[grpc.aio.ServerInterceptor]:
    """Yield a server's interceptors, the outermost first.

    Args:
        config: the server's settings.
        callers: the setting `callers`.
        obeys_cluster: whether who belongs to the cluster may call every method, as schedulers do at workers.

    Raises:
        InvalidArgumentError: a file that says who is who, or who is no more, cannot be read or understood.
    """
    yield Outermost()
    if callers == "own-user":
        yield OwnUserOnly()
    if config.tls_client_crl is not None:
        yield UnrevokedOnly(config.tls_client_crl)
    if config.authenticates:
        yield Access(config, obeys_cluster=obeys_cluster)
    if is_traced():  # what does without traces need not look for them
        yield TracedCalls()
    yield RequestCheck()
