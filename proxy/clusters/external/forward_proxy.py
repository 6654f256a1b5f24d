"""The settings of a forward proxy: its address, its credentials and the hosts that bypass it. Pure."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from raftstate.model.address import host_port, is_ip

DEFAULT_PORT = 80
ALWAYS_DIRECT = "localhost,127.0.0.0/8,::1"
"""These hosts always bypass the forward proxy, which would otherwise connect to its own loopback interface."""

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


@dataclass(frozen=True)
class ForwardProxy:
    """An HTTP proxy through which a terminating gateway reaches external services."""

    host: str
    port: int
    no_proxy: str = ""
    """The hosts that are reached directly, as in the variable ``NO_PROXY``."""
    credentials: str = field(default="", repr=False)
    """``USER:PASSWORD`` for Basic authentication; empty for none."""
    credentials_file: str = ""
    """A file with ``USER:PASSWORD``, which takes precedence over ``credentials``."""

    def __str__(self) -> str:
        return host_port(self.host, self.port)

    def is_used_for(self, host: str, port: int) -> bool:
        """Whether connections to this hostname or IP address go through the proxy."""
        rules = parse_no_proxy(f"{ALWAYS_DIRECT},{self.no_proxy}")
        return not any(rule.matches(host.rstrip(".").lower(), port) for rule in rules)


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


def parse_url(url: str) -> ForwardProxy:
    """Parse ``[http://][USER:PASSWORD@]HOST[:PORT]``. Raises ValueError, whose text never contains the URL."""
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        host, port = parts.hostname, DEFAULT_PORT if parts.port is None else parts.port
    except ValueError:
        host = None
    if not host or not port or parts.path.strip("/") or parts.query or parts.fragment:
        raise ValueError("must be http://HOST:PORT, with any special characters in credentials percent-encoded")
    if parts.scheme != "http":
        raise ValueError("must start with http://, because TLS to the proxy itself and SOCKS are not supported")
    credentials = "" if parts.username is None else f"{unquote(parts.username)}:{unquote(parts.password or '')}"
    return ForwardProxy(host, port, credentials=credentials)


@cache
def parse_no_proxy(text: str) -> tuple[Bypass, ...]:
    """Parse a list of domains, addresses and networks, separated by commas or spaces. Raises ValueError."""
    return tuple(map(_parse_bypass, text.lower().replace(",", " ").split()))


def _parse_bypass(item: str) -> Bypass:
    host, port = item, 0
    before, colon, after = item.rpartition(":")
    if colon and after.isdecimal() and (":" not in before or before.endswith("]")):
        host, port = before, int(after)
    try:
        return Bypass(ipaddress.ip_network(host.strip("[]"), strict=False), port)
    except ValueError:
        domain = host.removeprefix("*.").strip(".")
    if domain != "*" and not all(label.replace("-", "").replace("_", "").isalnum() for label in domain.split(".")):
        raise ValueError(f"{item!r} is not a domain, an IP address or a network such as 10.0.0.0/8")
    return Bypass(domain, port)
