"""This host's IP addresses, and what it can reach."""

import ipaddress
import socket

lazy import psutil


def addresses_like(example: str) -> dict[str, list[str]]:
    """Return each interface's addresses that have the IP version of ``example``, except for link-local ones."""
    family = socket.AF_INET6 if ":" in example else socket.AF_INET
    result = {}
    for interface, items in psutil.net_if_addrs().items():
        addresses = (item.address for item in items if item.family == family)
        result[interface] = [address for address in addresses if not ipaddress.ip_address(address).is_link_local]
    return result


def has_address(address: str) -> bool:
    """Whether one of this host's interfaces has an address."""
    return any(address in addresses for addresses in addresses_like(address).values())


def source_address(host: str, port: int) -> str:
    """Return the address from which this host would reach another; empty without a route. Nothing is sent."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, port))
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def connection_error(host: str, port: int, timeout_s: float) -> OSError | None:
    """Return why this host cannot open a TCP connection; None if it can."""
    try:
        socket.create_connection((host, port), timeout_s).close()
    except OSError as error:
        return error
    return None
