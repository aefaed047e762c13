"""Checks untrusted URIs against the allowed prefixes, and their hosts against the allowed IP addresses."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from urllib.parse import SplitResult, quote, unquote

from zoofleet._storage.uris import split

__all__ = ["Hosts", "is_public", "normalized", "quoted"]

_IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address
_NAT64 = ipaddress.IPv6Network("64:ff9b::/96")


class Hosts:
    """Decides which URIs are allowed, and which IP addresses their hosts may resolve to.

    A host must have a public address. A non-public address is allowed only if it is in `networks`, or if a prefix has
    that address or `localhost` as its host.

    Args:
        prefixes: the allowed URI prefixes. A bare scheme such as `https://` allows all hosts. Prefixes whose scheme is
            not in `ports` are ignored.
        networks: allowed non-public networks, such as `10.0.0.0/8`.
        ports: the default port of each supported scheme.
    """

    def __init__(self, prefixes: Sequence[str], networks: Sequence[str], ports: Mapping[str, int]) -> None:
        self._ports = ports
        self._prefixes = [split(prefix) for prefix in prefixes if prefix.partition(":")[0] in ports]
        self._named = {prefix.hostname for prefix in self._prefixes}
        self._networks = [ipaddress.ip_network(network) for network in networks]

    def allow(self, parts: SplitResult) -> bool:
        """Return whether a prefix allows the URI and its path has no `.` or `..` segment. Makes no DNS lookup."""
        return not _has_dot_segment(parts.path) and any(self._allows(prefix, parts) for prefix in self._prefixes)

    def port(self, parts: SplitResult) -> int:
        """Return the URI's port, or its scheme's default port."""
        return parts.port or self._ports[parts.scheme]

    def addresses(self, host: str, port: int) -> Sequence[str]:
        """Resolve a host, and return its allowed addresses (at least one).

        Callers must connect to one of these addresses, not to the name, to prevent DNS rebinding. If all networks are
        allowed, there is nothing to check, and the name itself is returned so that a proxy can resolve it.

        Raises:
            PermissionError: the host has no allowed address.
            OSError: the host cannot be resolved.
        """
        if {network.version for network in self._networks if network.prefixlen == 0} == {4, 6}:
            return [host]
        addresses = (str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        found = [address for address in addresses if self._is_allowed(host, ipaddress.ip_address(address))]
        if not found:
            raise PermissionError(
                f"{host} has no public address; set ZOOFLEET_URI_NETWORKS to its private network before a local "
                "cluster starts, or pass --uri-network (uri_networks) to 'up', 'scheduler', 'worker' or 'grid'"
            )
        return found

    def _is_allowed(self, host: str, address: _IpAddress) -> bool:
        # Allow a non-public address if a prefix has it, or `localhost`, as its host: the operator has chosen it.
        if host in self._named:
            if host == "localhost" and address.is_loopback:
                return True
            with suppress(ValueError):
                return ipaddress.ip_address(host) == address
        return is_public(address) or any(address in network for network in self._networks)

    def _allows(self, prefix: SplitResult, parts: SplitResult) -> bool:
        """Return whether `prefix` allows the URI.

        Paths match by whole segments: `/data` allows `/data/a`, not `/database`. A prefix with no host allows all
        hosts.
        """
        if not prefix.netloc:
            return prefix.scheme == parts.scheme
        if (prefix.scheme, prefix.hostname) != (parts.scheme, parts.hostname) or self.port(prefix) != self.port(parts):
            return False
        return f"{quoted(parts.path)}/".startswith(f"{quoted(prefix.path).rstrip('/')}/")


def is_public(address: _IpAddress) -> bool:
    """Return whether an address is public. An IPv6 address that embeds an IPv4 address is judged by the latter."""
    if isinstance(address, ipaddress.IPv6Address):
        inner = address.ipv4_mapped or address.sixtofour or (address.teredo or (None, None))[1]
        if address in _NAT64:
            inner = ipaddress.IPv4Address(int(address) & 0xFFFFFFFF)
        if inner is not None:
            return is_public(inner)
        if address.is_site_local:
            return False
    return address.is_global and not address.is_multicast and not address.is_reserved


def normalized(parts: SplitResult) -> SplitResult:
    """Return a URL without the segments `.` and `..` in its path, as browsers resolve them."""
    if "/." not in parts.path:
        return parts
    kept: list[str] = []
    for segment in (segments := parts.path.split("/")[1:]):
        if segment == "..":
            del kept[-1:]
        elif segment != ".":
            kept.append(segment)
    return parts._replace(path="/".join(["", *kept, *[""] * (segments[-1] in (".", ".."))]))


def quoted(text: str) -> str:
    """Percent-encode the spaces, control and non-ASCII characters in part of a URI. Existing escapes are kept."""
    return quote(text, safe="%/:=&?~#+!$,;'@()*[]|^`{}<>\"\\", errors="surrogateescape")


def _has_dot_segment(path: str) -> bool:
    """Return whether a server might see a `.` or `..` segment in a path, such as after percent-decoding it."""
    while (decoded := unquote(path)) != path:
        path = decoded
    if "/." not in path and "\\" not in path:
        return False
    return any(segment.partition(";")[0] in (".", "..") for segment in path.replace("\\", "/").split("/"))
