"""Hosts that URIs from outside may lead to: those that an operator allows, at public addresses."""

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
    """Says which URIs an operator allows, and at which addresses their hosts may be.

    A host must have a public address. Others are allowed where the prefix itself names the address or `localhost`, and
    within the given networks.

    Args:
        prefixes: what URIs may begin with, a scheme alone such as `https://` for all hosts; those of other schemes than
            `ports` has do not matter.
        networks: further networks in which hosts may be, such as `10.0.0.0/8`.
        ports: the schemes, with the port that each has where a URI names none.
    """

    def __init__(self, prefixes: Sequence[str], networks: Sequence[str], ports: Mapping[str, int]) -> None:
        self._ports = ports
        self._prefixes = [split(prefix) for prefix in prefixes if prefix.partition(":")[0] in ports]
        self._named = {prefix.hostname for prefix in self._prefixes}
        self._networks = [ipaddress.ip_network(network) for network in networks]

    def allow(self, parts: SplitResult) -> bool:
        """Say whether a prefix allows a URI. It asks no name server."""
        return not _climbs(parts.path) and any(self._allows(prefix, parts) for prefix in self._prefixes)

    def port(self, parts: SplitResult) -> int:
        """Return the port that a URI leads to."""
        return parts.port or self._ports[parts.scheme]

    def addresses(self, host: str, port: int) -> Sequence[str]:
        """Ask for the allowed addresses of a host, at least one.

        Connect to one of them and not to the host's name, so that no later answer of a name server changes where that
        leads. If all networks are allowed, there is nothing to check: the name is returned, for a proxy to resolve.

        Raises:
            PermissionError: the host has none.
            OSError: the host is not known.
        """
        if {network.version for network in self._networks if network.prefixlen == 0} == {4, 6}:
            return [host]
        addresses = (str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        found = [address for address in addresses if self._is_allowed(host, ipaddress.ip_address(address))]
        if not found:
            raise PermissionError(
                f"{host} has no public address; allow private networks with --uri-network (uri_networks)"
            )
        return found

    def _is_allowed(self, host: str, address: _IpAddress) -> bool:
        # An address that stands in a prefix is the operator's word.
        if host in self._named:
            if host == "localhost" and address.is_loopback:
                return True
            with suppress(ValueError):
                return ipaddress.ip_address(host) == address
        return is_public(address) or any(address in network for network in self._networks)

    def _allows(self, prefix: SplitResult, parts: SplitResult) -> bool:
        """Say whether a prefix allows a URI. It ends at a path separator: `/data` allows `/data/a`, not `/database`.

        One without a host allows all hosts.
        """
        if not prefix.netloc:
            return prefix.scheme == parts.scheme
        if (prefix.scheme, prefix.hostname) != (parts.scheme, parts.hostname) or self.port(prefix) != self.port(parts):
            return False
        return f"{quoted(parts.path)}/".startswith(f"{quoted(prefix.path).rstrip('/')}/")


def is_public(address: _IpAddress) -> bool:
    """Say whether an address, and the IPv4 address that it may stand for, is one of the public internet."""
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
    """Return a part of a URI with spaces and letters beyond ASCII encoded, and all else as it is."""
    return quote(text, safe="%/:=&?~#+!$,;'@()*[]|^`{}<>\"\\", errors="surrogateescape")


def _climbs(path: str) -> bool:
    """Say whether some server might take a path for one with `.` or `..` in it."""
    while (decoded := unquote(path)) != path:
        path = decoded
    if "/." not in path and "\\" not in path:
        return False
    return any(segment.partition(";")[0] in (".", "..") for segment in path.replace("\\", "/").split("/"))
