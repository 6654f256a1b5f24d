"""The listener on which the local app calls one upstream."""

from typing import Any

from proxy.listeners.upstream import Upstream
from proxy.net.poller import Poller
from proxy.net.tcp import TcpTransport


class LocalListener:
    """Passes the app's plaintext connections to an upstream."""

    def __init__(self, upstream: Upstream, poller: Poller) -> None:
        self.upstream = upstream
        self._poller = poller
        self.is_used = False
        """Whether it has accepted a connection."""

    def accept(self, fd: int, address: tuple[Any, ...]) -> None:
        """Serve an accepted connection. Raises OSError."""
        self.is_used = True
        TcpTransport(self._poller, self.upstream.new_connection()).accepted(fd, address)
