"""Limits the number of concurrent handshakes on one gateway port."""

from proxy.limits.fair_shares import FairShares
from proxy.net.acceptor import Acceptor

HANDSHAKES_MAX = 512
"""Maximum concurrent TLS and PROXY protocol handshakes; further connections wait in the kernel's backlog."""
HANDSHAKE_TIMEOUT_S = 10.0


class HandshakeSlots:
    """Shares the slots fairly among clients, and pauses the port while none is free."""

    def __init__(self) -> None:
        self.acceptors: list[Acceptor] = []
        self._shares = FairShares(HANDSHAKES_MAX)

    def acquire(self, client: str, *, is_proxy: bool) -> bool:
        """Acquire a slot; return False if the client has used its share. ``is_proxy``: see `FairShares`."""
        if not self._shares.acquire(client, is_proxy=is_proxy):
            return False
        if self._shares.in_use >= HANDSHAKES_MAX:
            for acceptor in self.acceptors:
                acceptor.stop()
        return True

    def release(self, client: str) -> None:
        """Release a slot."""
        if self._shares.in_use >= HANDSHAKES_MAX:
            for acceptor in self.acceptors:
                acceptor.start()
        self._shares.release(client)
