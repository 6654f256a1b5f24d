"""Keeps connections open between the requests of a client that polls, to save their TLS handshakes."""

from __future__ import annotations

import socket
import time

IDLE_S_MAX = 5.0
"""Shorter than the idle timeouts of agents and firewalls. A firewall drops a connection without closing it."""


class IdleConnections:
    """At most one connection for each address. Use it in one thread, and for clients with the same TLS settings."""

    def __init__(self) -> None:
        self._by_address: dict[str, tuple[socket.socket, float]] = {}

    def take(self, address: str) -> socket.socket | None:
        """Return a connection, which the agent may have closed meanwhile."""
        sock, idle_since = self._by_address.pop(address, (None, 0.0))
        if sock is not None and time.monotonic() - idle_since > IDLE_S_MAX:
            sock.close()
            return None
        return sock

    def keep(self, address: str, sock: socket.socket) -> None:
        """Take ownership of a connection whose response has been read."""
        if (previous := self.take(address)) is not None:
            previous.close()
        self._by_address[address] = sock, time.monotonic()

    def close(self) -> None:
        """Close all connections."""
        for sock, _ in self._by_address.values():
            sock.close()
        self._by_address.clear()
