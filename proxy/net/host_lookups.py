"""The sidecar's own DNS lookups, for connections to addresses that the app has not resolved through it."""

import asyncio
import time
from collections.abc import Sequence
from ipaddress import ip_address

from proxy.net.tasks import Tasks
from raftstate.lookups import resolve

TIMEOUT_S = 2.0
CACHE_S = 5.0
HOSTS_MAX = 1024
"""The maximum number of lookups that are cached or in flight. Further names are not looked up."""
QUERIES_MAX = 8
"""A lookup repeats its query while that yields new addresses, because a CDN's answers rotate."""
ANSWER_S, ANSWERS_MAX = 3600.0, 10_000
"""How long an address still counts as a host's, and how many are remembered."""


class HostLookups:
    """Looks each hostname up at most once in `CACHE_S`."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._lookups: dict[str, asyncio.Task[None]] = {}
        self._expiry: dict[tuple[str, bytes], float] = {}
        """By host and packed address, the oldest first."""

    async def resolving_to(self, address: bytes, hosts: Sequence[str], wait_s: float = TIMEOUT_S) -> tuple[str, ...]:
        """Return the hosts that resolve to a packed address, or recently did."""
        for host in hosts:
            if host not in self._lookups and len(self._lookups) < HOSTS_MAX:
                self._lookups[host] = self._tasks.spawn(self._look_up(host))
        lookups = (self._lookups.get(host) for host in hosts if not self._is_at(host, address))
        if pending := [task for task in lookups if task is not None and not task.done()]:
            await asyncio.wait(pending, timeout=wait_s)
        return tuple(host for host in hosts if self._is_at(host, address))

    def _is_at(self, host: str, address: bytes) -> bool:
        return self._expiry.get((host, address), 0.0) > time.monotonic()

    async def _look_up(self, host: str) -> None:
        found: set[bytes] = set()
        try:
            for _ in range(QUERIES_MAX):
                new = {ip_address(name[0]).packed for _, name in await resolve(host, 0)} - found
                if not new:
                    break
                found |= new
                for address in new:
                    self._remember(host, address)
        except OSError, ValueError:
            pass  # it has no address
        finally:
            asyncio.get_running_loop().call_later(CACHE_S, self._lookups.pop, host, None)

    def _remember(self, host: str, address: bytes) -> None:
        self._expiry.pop((host, address), None)
        self._expiry[host, address] = time.monotonic() + ANSWER_S
        if len(self._expiry) > ANSWERS_MAX:
            del self._expiry[next(iter(self._expiry))]
