"""Keeps connections open between the requests of a client, to save their round trips and TLS handshakes."""

import select
import socket
import time

IDLE_S_MAX = 5.0
"""Shorter than the idle timeouts of agents and firewalls. A firewall drops a connection without closing it."""
WRITE_IDLE_S_MAX = 0.5
"""If the agent closes a connection while a write is on its way, the outcome is unknown."""


class IdleConnections:
    """At most one connection for each address. Use it in one thread, and for clients with the same TLS settings."""

    def __init__(self, *, for_writes: bool = False) -> None:
        self._for_writes = for_writes
        self._by_address: dict[str, tuple[socket.socket, float]] = {}

    def take(self, address: str) -> socket.socket | None:
        """Return a connection, which the agent may have closed meanwhile."""
        sock, idle_since = self._by_address.pop(address, (None, 0.0))
        if sock is not None and time.monotonic() - idle_since > IDLE_S_MAX:
            sock.close()
            return None
        return sock

    def take_for_write(self, address: str) -> socket.socket | None:
        """Return a connection that has just been used, and is still open."""
        sock, idle_since = self._by_address.get(address, (None, 0.0))
        if sock is None or not self._for_writes or time.monotonic() - idle_since > WRITE_IDLE_S_MAX:
            return None
        poller = select.poll()
        poller.register(sock, select.POLLIN)
        return None if poller.poll(0) else self.take(address)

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
