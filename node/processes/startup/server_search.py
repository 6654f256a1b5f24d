"""Looks for a node's servers while it cannot reach those that it knows: they may have moved or been replaced."""

import asyncio
import re
from collections import deque
from typing import Protocol

from node.config.settings import RPC_PORT, ClusterConfig
from node.host.join_addresses import read_join_addresses
from node.processes.startup.installation import Installation
from proxy.net.jobs import rounds
from raftstate.model.values.address import host_port, split_host_port
lazy from node.config.auto_join.resolver import JoinAddresses

POLL_S = 2.0
JOINED_MAX = 16
"""How many addresses from ``lictor join`` are kept."""
_HOST = re.compile(r"[\w:-]{1,63}(\.[\w:-]{1,63}){0,16}\.?", re.ASCII)


class Searcher(Protocol):
    """A server or a client agent."""

    def has_leader(self) -> bool:
        """Whether it is in contact with its cluster."""

    def look_for_servers_at(self, addresses: list[str]) -> None:
        """Also try these RPC addresses."""


class ServerSearch:
    """Turns ``retry_join``, ``lictor join`` and ``lictor setup join`` into addresses of servers."""

    def __init__(self, node: Searcher, config: ClusterConfig, installation: Installation) -> None:
        self._node = node
        self._directory = config.host_directory
        self._installation = installation
        self._retry_join = None
        if config.join.retry_join:
            self._retry_join = JoinAddresses(config.join.retry_join, config.join.retry_interval_s)
        self._joined: deque[str] = deque(maxlen=JOINED_MAX)

    def add(self, address: str) -> None:
        """Add the ``HOST`` or ``HOST:PORT`` of ``lictor join``."""
        if _is_address(address) and address not in self._joined:
            self._joined.append(address)

    async def run(self) -> None:
        """Search during every outage that outlasts an election. Runs forever."""
        was_lost = False
        for _ in rounds():
            is_lost = not self._node.has_leader()
            if is_lost and was_lost:
                self._node.look_for_servers_at(await self._search())
            was_lost = is_lost
            await asyncio.sleep(POLL_S)

    async def _search(self) -> list[str]:
        addresses = await asyncio.to_thread(read_join_addresses, self._directory)
        entries = list(self._joined)
        if self._retry_join is not None:
            entries += await self._retry_join.resolve()
        addresses += await self._installation.servers_at(entries)
        return [host_port(*split_host_port(address, RPC_PORT)) for address in addresses if _is_address(address)]


def _is_address(text: str) -> bool:
    host, port = split_host_port(text, RPC_PORT)
    return _HOST.fullmatch(host) is not None and 0 < port < 65536
