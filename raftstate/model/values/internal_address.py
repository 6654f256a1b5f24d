"""SSRF protection: detects loopback, link-local, cloud metadata and mesh host addresses. Pure.

A hostname that a third party controls can resolve to such an address. Calls to external services and their health
checks therefore check each resolved address, then connect to that address without resolving the name again.
"""

import ipaddress
from collections.abc import Container

Ip = ipaddress.IPv4Address | ipaddress.IPv6Address

_NAT64 = ipaddress.ip_network("64:ff9b::/96")
"""The NAT64 prefix, which embeds an IPv4 address (RFC 6052)."""
_METADATA = frozenset(map(ipaddress.ip_address, ("fd00:ec2::254", "100.100.100.200")))
"""Cloud metadata services that are not on a link-local address."""


def internal_address_kind(address: str, mesh: Container[Ip] = ()) -> str:
    """Return why an IP address is internal, such as "a loopback address", or an empty string if it is not.

    ``mesh`` holds the addresses of mesh hosts, if those count as internal. Raises ValueError for an invalid address.
    """
    ip = _unwrap(ipaddress.ip_address(address))
    if ip.is_loopback or ip.is_unspecified or ip in ipaddress.ip_network("0.0.0.0/8"):
        return "a loopback address"  # Linux treats 0.0.0.0 and :: as loopback
    if ip.is_link_local:
        return "a link-local address"
    if ip in _METADATA:
        return "a cloud metadata address"
    return "the address of a mesh host" if ip in mesh else ""


def _unwrap(ip: Ip) -> Ip:
    """Return the IPv4 address embedded in an IPv6 address, or else the address itself without its zone."""
    if isinstance(ip, ipaddress.IPv4Address):
        return ip
    if ip.ipv4_mapped is not None:
        return ip.ipv4_mapped
    return ipaddress.IPv4Address(int(ip) & 0xFFFFFFFF) if ip in _NAT64 else ipaddress.IPv6Address(int(ip))
