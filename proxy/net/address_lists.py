"""Allow and deny lists of IP networks. Pure."""

import ipaddress
from collections.abc import Iterable

from raftstate.model.proxy.gateway_filters import ClientAddresses


class _Networks:
    """A set of networks. A lookup costs one step for each distinct prefix length."""

    def __init__(self, networks: Iterable[str]) -> None:
        self._prefixes: dict[int, dict[int, set[int]]] = {4: {}, 6: {}}
        """Network prefixes, keyed by IP version and then by the number of host bits."""
        for text in networks:
            network = ipaddress.ip_network(text, strict=False)
            first = _unmapped(network.network_address)
            host_bits = network.max_prefixlen - network.prefixlen
            self._prefixes[first.version].setdefault(host_bits, set()).add(int(first) >> host_bits)

    def includes(self, version: int, address: int) -> bool:
        return any(address >> host_bits in prefixes for host_bits, prefixes in self._prefixes[version].items())


def _unmapped(
    address: ipaddress.IPv4Address | ipaddress.IPv6Address,
) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    return (address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None) or address


class AddressLists:
    """Compiled lists. An IPv4-mapped address or network (RFC 4291, section 2.5.5.2) counts as IPv4."""

    def __init__(self, lists: ClientAddresses) -> None:
        self._allowed = _Networks(lists.allow) if lists.allow else None
        self._denied = _Networks(lists.deny)

    def admits(self, address: str) -> bool:
        """Whether a client with this address is admitted. An unknown or invalid address is rejected."""
        try:
            parsed = _unmapped(ipaddress.ip_address(address))
        except ValueError:
            return False
        version, number = parsed.version, int(parsed)
        if self._denied.includes(version, number):
            return False
        return self._allowed is None or self._allowed.includes(version, number)
