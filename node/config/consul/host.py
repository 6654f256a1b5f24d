"""A host's network addresses, from which templates in Consul's configuration select."""

import ipaddress
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def _networks(text: str) -> tuple[Network, ...]:
    return tuple(map(ipaddress.ip_network, text.split()))


NETWORKS = {
    "1122": _networks("0.0.0.0/8 127.0.0.0/8"),
    "1918": _networks("10.0.0.0/8 172.16.0.0/12 192.168.0.0/16"),
    "3927": _networks("169.254.0.0/16"),
    "4193": _networks("fc00::/7"),
    "6598": _networks("100.64.0.0/10"),
    "6890": _networks(
        "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.0.0.0/24 192.0.2.0/24 "
        "192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 203.0.113.0/24 240.0.0.0/4 "
        "::/128 ::1/128 ::ffff:0:0/96 64:ff9b::/96 100::/64 2001::/23 2001:db8::/32 2002::/16 fc00::/7 fe80::/10"
    ),
}
"""Reserved networks by RFC number."""
_NEVER_FORWARDED = _networks(
    "0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 192.0.0.0/24 192.0.2.0/24 198.51.100.0/24 203.0.113.0/24 240.0.0.0/4 "
    "::/128 ::1/128 ::ffff:0:0/96 2001:10::/28 2001:db8::/32 fe80::/10"
)
"""Addresses that routers never forward (RFC 6890)."""


def in_networks(address: Address, networks: Iterable[Network]) -> bool:
    """Whether an address belongs to one of the networks."""
    return any(address in network for network in networks)


class Interface(msgspec.Struct, frozen=True):
    """A network interface."""

    name: str
    addresses: tuple[str, ...]
    """In CIDR notation, such as ``10.0.0.5/16``."""
    flags: frozenset[str] = frozenset({"up"})
    """``up``, ``broadcast``, ``loopback``, ``multicast``, ``point-to-point``."""
    has_default_route: bool = False


Interfaces = Sequence[Interface]


class Host(msgspec.Struct, frozen=True):
    """The facts about the host that a translation needs."""

    name: str
    interfaces: Interfaces
    directory: str = "/"
    """The agent's working directory, from which relative paths are resolved."""
    trusts_network: bool = False
    """See `node.config.trusted_network`."""
    has_file: Callable[[Path], bool] = lambda path: False
    has_nested_files: Callable[[Path], bool] = lambda path: False
    """Whether a directory has files in its subdirectories."""

    def path(self, text: str) -> str:
        """Return a configured path as an absolute one; empty if it is."""
        return os.path.join(self.directory, text) if text else ""


class HostAddress(msgspec.Struct, frozen=True):
    """One address of an interface."""

    interface: Interface
    address: Address
    prefix_length: int

    @property
    def is_forwardable(self) -> bool:
        return not in_networks(self.address, _NEVER_FORWARDED)

    @property
    def is_private(self) -> bool:
        return in_networks(self.address, NETWORKS["6890"])


def host_addresses(host: Interfaces) -> Iterator[HostAddress]:
    """Yield the addresses of all interfaces, in the host's order."""
    for interface in host:
        for text in interface.addresses:
            parsed = ipaddress.ip_interface(text)
            yield HostAddress(interface, parsed.ip, parsed.network.prefixlen)
