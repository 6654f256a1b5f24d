"""The sidecar's own DNS lookups, for connections to addresses that the app has not resolved through it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from ipaddress import ip_address

from proxy.net.tasks import Tasks
from proxy.net.tcp import resolve

TIMEOUT_S = 2.0
CACHE_S = 5.0
HOSTS_MAX = 1024
"""The maximum number of lookups that are cached or in flight. Further names count as unresolved."""


class HostLookups:
    """Resolves each hostname at most once in `CACHE_S`."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._lookups: dict[str, tuple[asyncio.Task[None], set[bytes]]] = {}

    async def resolving_to(self, address: bytes, hosts: Sequence[str]) -> tuple[str, ...]:
        """Return the hosts that resolve to a packed address."""
        for host in hosts:
            if host not in self._lookups and len(self._lookups) < HOSTS_MAX:
                addresses: set[bytes] = set()
                self._lookups[host] = self._tasks.spawn(self._look_up(host, addresses)), addresses
        lookups = {host: self._lookups[host] for host in hosts if host in self._lookups}
        if pending := [task for task, _ in lookups.values() if not task.done()]:
            await asyncio.wait(pending, timeout=TIMEOUT_S)
        return tuple(host for host, (_, found) in lookups.items() if address in found)

    async def _look_up(self, host: str, addresses: set[bytes]) -> None:
        try:
            addresses.update(ip_address(name[0]).packed for _, name in await resolve(host, 0))
        except (OSError, ValueError):
            pass  # it has no address
        finally:
            asyncio.get_running_loop().call_later(CACHE_S, self._lookups.pop, host, None)
