"""Lists of the hosts that bypass a forward proxy, as in ``NO_PROXY``. Pure."""

import ipaddress
from functools import cache
from typing import NamedTuple

from raftstate.model.values.address import is_ip, split_host_port

LOOPBACK = "localhost,127.0.0.0/8,::1"
"""These hosts always bypass the forward proxy, which would otherwise connect to its own loopback interface."""

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class Bypass(NamedTuple):
    """One item of a no-proxy list."""

    hosts: str | Network
    """A network, a domain with its subdomains, or ``*`` for all hosts."""
    port: int = 0
    """0 matches every port."""

    def matches(self, host: str, port: int) -> bool:
        """Whether the item covers a lowercase host. Names are not resolved, so a network matches only addresses."""
        if self.port not in (0, port):
            return False
        if not isinstance(self.hosts, str):
            return is_ip(host) and ipaddress.ip_address(host) in self.hosts
        return self.hosts in ("*", host) or (host.endswith(f".{self.hosts}") and not is_ip(host))


@cache
def parse_no_proxy(text: str) -> tuple[Bypass, ...]:
    """Parse a list of domains, addresses and networks. Raises ValueError."""
    return tuple(map(parse_bypass, split_list(text)))


def split_list(text: str) -> list[str]:
    """Return a list's items, which commas or spaces separate, in lower case."""
    return text.lower().replace(",", " ").split()


def parse_bypass(item: str) -> Bypass:
    """Parse one item. Raises ValueError."""
    host, port = split_host_port(item, 0)
    try:
        return Bypass(ipaddress.ip_network(host, strict=False), port)
    except ValueError:
        domain = host.removeprefix("*.").strip(".")
    if domain != "*" and not all(label.replace("-", "").replace("_", "").isalnum() for label in domain.split(".")):
        raise ValueError(f"{item!r} is not a domain, an IP address or a network such as 10.0.0.0/8")
    return Bypass(domain, port)
