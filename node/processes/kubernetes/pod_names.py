"""Finds the pods at the addresses of rejected callers. Such a pod may be on any node, and is not in the catalog."""

import asyncio
import logging
import time
from typing import NamedTuple

from node.processes.kubernetes.api import Kubernetes, KubernetesError
from node.processes.kubernetes.objects import Object

log = logging.getLogger("lictor.kubernetes")

CACHE_S = 60.0
ADDRESSES_MAX = 256
LOOKUP_INTERVAL_S = 1.0
"""The API server has no index for addresses, so lookups are spaced out."""


class _Entry(NamedTuple):
    name: str
    expires: float


class PodNames:
    """A cache that fills in the background."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self._kubernetes = kubernetes
        self._entries: dict[str, _Entry] = {}
        self._wanted = asyncio.Queue[str](ADDRESSES_MAX)

    def at(self, address: str) -> str:
        """Return ``NAMESPACE/NAME``; empty if there is no such pod, or it is not known yet."""
        now = time.monotonic()
        self._entries = {key: entry for key, entry in self._entries.items() if now < entry.expires + CACHE_S}
        entry = self._entries.get(address, _Entry("", now))
        if entry.expires <= now and not self._wanted.full():
            self._entries[address] = _Entry(entry.name, now + CACHE_S)
            self._wanted.put_nowait(address)
        return entry.name

    async def run(self) -> None:
        """Look addresses up until cancelled."""
        while True:
            address = await self._wanted.get()
            try:
                name = await self._look_up(address)
            except KubernetesError as error:
                log.warning("cannot find the pod at %s: %s", address, error)
            else:
                self._entries[address] = _Entry(name, time.monotonic() + CACHE_S)
            await asyncio.sleep(LOOKUP_INTERVAL_S)

    async def _look_up(self, address: str) -> str:
        fields = f"status.podIP={address},spec.hostNetwork=false,status.phase!=Succeeded,status.phase!=Failed"
        selectors = {"fieldSelector": fields, "resourceVersion": "0"}  # from the API server's cache
        pods, _ = await self._kubernetes.list_all("/api/v1/pods", Object, selectors)
        return "/".join(pods[0].key) if pods else ""
