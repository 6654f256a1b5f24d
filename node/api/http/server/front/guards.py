"""Connection limits and deadlines that stop one client from exhausting the HTTP listener."""

import asyncio
import ipaddress
import logging
import resource
from collections import Counter
from collections.abc import Callable
from functools import lru_cache

import msgspec

log = logging.getLogger("lictor.http")

LOOPBACK_SHARE = 0.8
_WARN_INTERVAL_S = 30.0


class FrontOptions(msgspec.Struct, frozen=True):
    """Limits of the HTTP listener. Times in seconds."""

    connections_max: int = 20000
    """Maximum open connections in total. The process's file descriptor limit may lower it."""
    connections_per_client_max: int = 256
    """Maximum open connections from one address (for IPv6, one /64). Loopback clients are exempt: together they may
    use all of `connections_max`, and one loopback address up to 80% of it.
    """
    head_timeout_s: float = 10.0
    """Time allowed for the request head, counted from its first byte or from the start of the connection."""
    body_timeout_s: float = 30.0
    """Time allowed for the body, counted from the end of the head."""
    idle_timeout_s: float = 600.0
    """Time allowed between requests; longer than the keep-alive timeout of common clients."""
    write_timeout_s: float = 60.0
    """How long a client may leave a response unread while the socket's buffers are full."""


class Admission:
    """Counts open connections, in total and by client address."""

    def __init__(self, options: FrontOptions) -> None:
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        available = files - min(512, files // 4) if files != resource.RLIM_INFINITY else options.connections_max
        self.connections_max = max(1, min(options.connections_max, available))
        self._per_client = options.connections_per_client_max
        self._per_loopback = max(1, int(self.connections_max * LOOPBACK_SHARE))
        self._by_client: Counter[str] = Counter()
        self._warned_at = float("-inf")
        self.open = 0
        self.rejected = 0

    def admit(self, address: str) -> tuple[int, str, str] | None:
        """Count a connection and return None, or reject it and return (status, reason, text)."""
        client, loopback = client_of(address)
        if self.open >= self.connections_max:
            reason = 503, "Service Unavailable", "This node has too many open HTTP connections; try again in a moment"
        elif self._by_client[client] >= (self._per_loopback if loopback else self._per_client):
            reason = 429, "Too Many Requests", "Too many open HTTP connections from your address; use fewer at a time"
        else:
            self.open += 1
            self._by_client[client] += 1
            return None
        self.rejected += 1
        now = asyncio.get_running_loop().time()
        if now - self._warned_at >= _WARN_INTERVAL_S:
            self._warned_at = now
            log.warning(
                "http: rejected a connection from %s: %d connections are open, %d of them from that address "
                "(limits.http_connections_max, limits.http_connections_per_client_max); %d rejected so far",
                address, self.open, self._by_client[client], self.rejected,
            )  # fmt: skip
        if not self._by_client[client]:
            del self._by_client[client]
        return reason

    def release(self, address: str) -> None:
        """Stop counting a connection that `admit` counted."""
        client, _ = client_of(address)
        self.open -= 1
        self._by_client[client] -= 1
        if not self._by_client[client]:
            del self._by_client[client]


@lru_cache(maxsize=1024)
def client_of(address: str) -> tuple[str, bool]:
    """Return the key that an address is counted under, and whether it is loopback or a Unix socket (``local``)."""
    if address == "local":
        return address, True
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address, False
    if isinstance(ip, ipaddress.IPv6Address):
        if ip.ipv4_mapped is not None:
            ip = ip.ipv4_mapped
        elif not ip.is_loopback:
            return str(ipaddress.ip_network((ip, 64), strict=False)), False
    return str(ip), ip.is_loopback


class Deadlines[C]:
    """A queue of connection deadlines. All have the same timeout, so they expire in the order they were added."""

    def __init__(self, timeout_s: float, on_expired: Callable[[C], None]) -> None:
        self._timeout_s = timeout_s
        self._on_expired = on_expired
        self._deadlines: dict[C, float] = {}
        self._loop = asyncio.get_running_loop()  # cached: each lookup costs a system call
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._deadlines)

    def start(self, connection: C) -> None:
        """Start or restart the connection's deadline."""
        self._deadlines.pop(connection, None)
        self._deadlines[connection] = self._loop.time() + self._timeout_s
        if self._timer is None:
            self._timer = self._loop.call_later(self._timeout_s, self._expire)

    def cancel(self, connection: C) -> None:
        """Cancel the connection's deadline, if it has one."""
        self._deadlines.pop(connection, None)

    def close(self) -> None:
        """Cancel all deadlines."""
        self._deadlines.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _expire(self) -> None:
        loop = self._loop
        now = loop.time()
        self._timer = None
        while self._deadlines:
            connection, deadline = next(iter(self._deadlines.items()))
            if deadline > now:
                # Enforce a minimum delay, so that deadlines that are close together expire in one batch.
                delay_s = max(deadline - now, min(1.0, self._timeout_s / 10))
                self._timer = loop.call_later(delay_s, self._expire)
                return
            del self._deadlines[connection]
            self._on_expired(connection)
