"""The interface through which a connector reaches an external host, directly or through a forward proxy."""

import socket
from collections.abc import Callable
from typing import NamedTuple, Protocol

from proxy.net.tcp import Address


class ConnectedSocket(NamedTuple):
    """A connected socket, and the address that accepted it."""

    sock: socket.socket
    address: Address

    def close(self) -> None:
        """Close the socket."""
        self.sock.close()


class Host(Protocol):
    """A hostname or IP address with a port, reached directly or through a forward proxy."""

    host: str
    port: int

    @property
    def has_expired(self) -> bool:
        """Whether cached data about the host is no longer valid."""

    def tick(self, now: float) -> None:
        """Refresh expired cached data. Called every second."""

    async def connect(self) -> ConnectedSocket:
        """Return a connection to the host. Raises OSError; has no timeout."""

    async def probe(self) -> None:
        """Check that the host accepts connections. Raises OSError; has no timeout."""

    async def refresh(self, wait_s: float) -> None:
        """Resolve the host again. After ``wait_s``, the known addresses stay in use. Raises OSError."""

    def staleness_check(self, connected: ConnectedSocket) -> Callable[[], bool]:
        """Return a function that tells whether the host may have moved since this new connection was made."""


HostFactory = Callable[[str, int], Host]
"""Returns the host with this name and port."""
