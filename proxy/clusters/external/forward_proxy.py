"""The settings of a forward proxy: its address, its credentials and the hosts that bypass it. Pure."""

from dataclasses import dataclass, field
from typing import override
from urllib.parse import unquote, urlsplit

from proxy.net.no_proxy import LOOPBACK, parse_no_proxy
from raftstate.model.values.address import host_port

DEFAULT_PORT = 80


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

    @override
    def __str__(self) -> str:
        return host_port(self.host, self.port)

    def is_used_for(self, host: str, port: int) -> bool:
        """Whether connections to this hostname or IP address go through the proxy."""
        rules = parse_no_proxy(f"{LOOPBACK},{self.no_proxy}")
        return not any(rule.matches(host.rstrip(".").lower(), port) for rule in rules)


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
