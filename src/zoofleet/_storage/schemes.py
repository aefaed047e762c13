"""Which URIs there may be, for settings: this module loads nothing that is slow."""

from __future__ import annotations

import ipaddress
import os
import re
from types import MappingProxyType
from typing import Any, Final

__all__ = [
    "BUCKETS",
    "BUCKET_PREFIX_RULE",
    "CALLERS",
    "LIVE_PORTS",
    "NETWORK_RULE",
    "TENANT",
    "URI_PREFIX_RULE",
    "bucket_options",
    "is_bucket_prefix",
    "is_network",
    "is_uri_prefix",
]

BUCKETS: Final = MappingProxyType(
    {"s3": "s3", "s3a": "s3", "gs": "gcs", "memory": "scheduler"}
    | dict.fromkeys(("az", "abfs", "abfss", "wasbs"), "azure")
)
"""The schemes of object stores, and the extra that brings each one's fsspec file system.

All of them write an object whole or not at all, and have no links. fsspec's other file systems do not promise that, or
lead elsewhere, as those for caches and archives do. `memory` is for tests.
"""

LIVE_PORTS: Final = MappingProxyType({"rtsp": 554, "rtsps": 322})
"""The schemes of cameras and other live sources, and the port of each."""

URI_PREFIX_RULE: Final = (
    "file:///, http://, https://, rtsp://, rtsps://, s3://, gs:// and az://, alone or with a host or bucket"
)

BUCKET_PREFIX_RULE: Final = "s3://, gs:// or az://, alone or with a bucket"

TENANT: Final = "{tenant}"
"""What stands for the name of the tenant in a prefix, so that each tenant has its own."""

CALLERS: Final = ("any", "own-user")
"""Whose calls a server may be told to take."""

NETWORK_RULE: Final = "a network such as 10.0.0.0/8 or fd00::/8"

_URI_PREFIX: Final = re.compile(
    rf"file:///.*|(https?|{'|'.join([*LIVE_PORTS, *BUCKETS])})://([^/?#@\s][^?#@]*)?"
    r"|(az|abfss?|wasbs)://[^/?#@:\s]+@[^/?#@.\s]+\.(dfs|blob)\.core\.windows\.net(/[^?#@]*)?"
)


def is_uri_prefix(text: str) -> bool:
    """Say whether an operator may allow the URIs that begin with a text."""
    return _URI_PREFIX.fullmatch(text) is not None


def is_bucket_prefix(text: str) -> bool:
    """Return whether a text is a URI prefix of an object store."""
    return is_uri_prefix(text) and text.partition(":")[0] in BUCKETS


def bucket_options(scheme: str) -> dict[str, Any]:
    """Return the fsspec options that make a store use the environment's credentials and proxy, as s3fs does.

    What the user has configured for fsspec takes precedence.
    """
    from urllib.request import getproxies

    import fsspec.config

    def configured(*protocols: str) -> dict[str, Any]:
        return {key: value for each in protocols for key, value in fsspec.config.conf.get(each, {}).items()}

    if scheme == "gs":
        session = {"trust_env": "https" in getproxies(), **configured("gs", "gcs").get("session_kwargs", {})}
        # A block of a compressed object cannot be decompressed by itself.
        return {"session_kwargs": session | {"auto_decompress": False, "skip_auto_headers": ["Accept-Encoding"]}}
    if scheme == "az" and "AZURE_STORAGE_ANON" not in os.environ:  # older versions of adlfs default to anonymous
        return {"anon": configured("az", "abfs").get("anon", False)}
    return {}


def is_network(text: str) -> bool:
    """Say whether a text is a network of IP addresses."""
    try:
        ipaddress.ip_network(text)
    except ValueError:
        return False
    return True
