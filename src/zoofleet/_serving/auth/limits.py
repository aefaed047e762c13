"""How much of a server its callers may take up: the settings, and what gRPC is told of them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from zoofleet._serving.auth.settings import SecuritySettings
from zoofleet._serving.settings import setting
from zoofleet._wire.limits import MAX_INFERENCE_BYTES

__all__ = ["LimitSettings", "server_options"]

_PANEL: Final = "Limits on callers"

_HANDSHAKE_MS: Final = 20_000
"""Milliseconds in which a connection must have begun to speak HTTP/2. gRPC's default is two minutes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitSettings(SecuritySettings):
    """The limits that schedulers and workers have in common. Those on tenants hold where callers say who they are."""

    max_tenant_calls: int = setting(
        1_000,
        "Most calls of a tenant that this server works on at once, streams among them.",
        unit="calls",
        minimum=1,
        panel=_PANEL,
    )
    max_tenant_rate: float = setting(
        1_000.0,
        "Most calls a second of a tenant that this server takes; a second's worth may come at once. Items and "
        "jobs of a stream are no calls.",
        unit="calls a second",
        metavar="CALLS",
        more_than=0,
        panel=_PANEL,
    )
    max_tenant_connections: int = setting(
        500,
        "Most connections from which a tenant calls this server at once.",
        unit="connections",
        minimum=1,
        panel=_PANEL,
    )
    max_connections: int = setting(
        2_000,
        "Most connections that are open at once; further ones are closed at once. The process must be allowed as many "
        "open files (ulimit -n).",
        unit="connections",
        minimum=1,
        panel=_PANEL,
    )
    max_metadata_bytes: int = setting(
        16 * 1024,
        "Most bytes of a call's metadata, its token among them.",
        unit="bytes",
        minimum=1024,
        panel=_PANEL,
    )
    max_inference_bytes: int = setting(
        MAX_INFERENCE_BYTES,
        "Most bytes of a request of the Open Inference Protocol. All other messages have 4 MiB at most.",
        unit="bytes",
        minimum=4 * 1024 * 1024,
        maximum=2**31 - 1,
        panel=_PANEL,
    )


def server_options(config: LimitSettings) -> tuple[tuple[str, Any], ...]:
    """Return the options by which gRPC keeps a server's limits on connections, metadata and messages."""
    return (
        ("grpc.max_allowed_incoming_connections", config.max_connections),
        ("grpc.server_handshake_timeout_ms", _HANDSHAKE_MS),
        # From the first limit on gRPC refuses some calls at random, from the second one on all of them.
        ("grpc.max_metadata_size", config.max_metadata_bytes),
        ("grpc.absolute_max_metadata_size", config.max_metadata_bytes),
        # The limit of a server, not of a method: `RequestCheck` holds all others to gRPC's default, 4 MiB.
        ("grpc.max_receive_message_length", config.max_inference_bytes),
    )
