"""Shares of what clients outside of the mesh compete for: connections, handshakes, requests under way."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable


def client_of(address: str) -> str:
    """Return whom an address stands for: itself, or its network of 64 bits, of which a host has all addresses."""
    if ":" not in address or address.startswith("::ffff:"):
        return address.removeprefix("::ffff:")
    try:
        return str(ipaddress.IPv6Address(int(ipaddress.IPv6Address(address.partition("%")[0])) >> 64 << 64))
    except ValueError:
        return address


class FairShares:
    """Each client may have as much as is left for others: alone half of all, and less the more the others have."""

    def __init__(self, total: int) -> None:
        self.total = total
        self.taken = 0
        self.by_client: dict[str, int] = {}

    def take(self, client: str, *, many: bool = False) -> bool:
        """Take one; return False when the client has its share. ``many``: it stands for many clients, and may have as
        much as there is."""
        own = self.by_client.get(client, 0)
        if self.taken >= self.total or (own >= max(1, self.total - self.taken) and not many):
            return False
        self.by_client[client] = own + 1
        self.taken += 1
        return True

    def give_back(self, client: str) -> None:
        """Give one back."""
        self.taken -= 1
        left = self.by_client.get(client, 0) - 1
        if left > 0:
            self.by_client[client] = left
        else:
            self.by_client.pop(client, None)

    def recount(self, clients: Iterable[str]) -> None:
        """Start anew with what these clients have, one each time that they are named."""
        self.by_client = {}
        self.taken = 0
        for client in clients:
            self.by_client[client] = self.by_client.get(client, 0) + 1
            self.taken += 1
