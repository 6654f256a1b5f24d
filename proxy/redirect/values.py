"""Parsers for the ports, users and networks that rules refer to. Each raises ValueError with what it expects."""

import ipaddress
import pwd
import re

from proxy.redirect.rules import Dns, Network, Range

UID_MAX = 2**32 - 2


def _numbers(text: str, maximum: int) -> Range | None:
    match = re.fullmatch(r"([0-9]{1,10})(?:[:-]([0-9]{1,10}))?", text)
    if match is None:
        return None
    first = int(match[1])
    last = int(match[2] or match[1])
    return (first, last) if first <= last <= maximum else None


def port_range(text: str) -> Range:
    """Parse ``8080``, ``8000-8100``, or ``8000:8100`` as iptables writes it."""
    if (ports := _numbers(text, 65535)) is None:
        raise ValueError("a port, or a range such as 8000-8100")
    return ports


def uid_range(text: str) -> Range:
    """Parse a user name, a user ID, or a range of IDs."""
    if (uids := _numbers(text, UID_MAX)) is not None:
        return uids
    try:
        number = pwd.getpwnam(text).pw_uid
    except KeyError, ValueError:
        raise ValueError("a user ID, or the name of a user on this host") from None
    return number, number


def uid(text: str) -> int:
    """Parse a user name or a user ID."""
    first, last = uid_range(text)
    if first != last:
        raise ValueError("one user, not a range")
    return first


def network(text: str) -> Network:
    """Parse an address or a CIDR block."""
    try:
        return ipaddress.ip_network(_without_zone(text), strict=False)
    except ValueError:
        raise ValueError("an IP address or a CIDR block, such as 10.0.0.0/8") from None


def address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address."""
    try:
        return ipaddress.ip_address(_without_zone(text))
    except ValueError:
        raise ValueError("an IP address") from None


def consul_dns(ip: str, port: int) -> Dns | None:
    """Return the DNS redirection for Consul's two settings, each of which may be unset."""
    if not ip and not port:
        return None
    return Dns(port or 53, address(ip or "127.0.0.1"))


def _without_zone(text: str) -> str:
    if "%" in text:  # Python accepts any text as an IPv6 zone, and it would end up in the script
        raise ValueError(text)
    return text
