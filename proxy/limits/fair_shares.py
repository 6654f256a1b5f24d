"""Fair sharing of the resources that ingress clients compete for: connections, handshakes, requests in flight."""

import ipaddress
from collections.abc import Iterable


def client_of(address: str) -> str:
    """Return the client key for an address: the address, or for IPv6 its /64, which one host may own entirely."""
    if ":" not in address or address.startswith("::ffff:"):
        return address.removeprefix("::ffff:")
    try:
        return str(ipaddress.IPv6Address(int(ipaddress.IPv6Address(address.partition("%")[0])) >> 64 << 64))
    except ValueError:
        return address


class FairShares:
    """Shares a fixed number of units among clients.

    A client may hold at most as many units as are still free. A lone client can therefore get half of the total, and
    each of several clients gets less.
    """

    def __init__(self, total: int) -> None:
        self.total = total
        self.in_use = 0
        self.by_client: dict[str, int] = {}

    def acquire(self, client: str, *, is_proxy: bool = False) -> bool:
        """Acquire one unit; return False if the client is at its share.

        ``is_proxy``: the client is a proxy for many others, and is limited only by the total.
        """
        client_units = self.by_client.get(client, 0)
        if self.in_use >= self.total or (client_units >= max(1, self.total - self.in_use) and not is_proxy):
            return False
        self.by_client[client] = client_units + 1
        self.in_use += 1
        return True

    def release(self, client: str) -> None:
        """Release one unit."""
        self.in_use -= 1
        remaining = self.by_client.get(client, 0) - 1
        if remaining > 0:
            self.by_client[client] = remaining
        else:
            self.by_client.pop(client, None)

    def recount(self, clients: Iterable[str]) -> None:
        """Rebuild the counts from ``clients``, which lists a client once for each unit that it holds."""
        self.by_client = {}
        self.in_use = 0
        for client in clients:
            self.by_client[client] = self.by_client.get(client, 0) + 1
            self.in_use += 1
