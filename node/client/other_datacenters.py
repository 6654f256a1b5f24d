"""How a client agent reaches other datacenters: through its server, which relays the calls over its links."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from node.backend import QUERY_TIMEOUT_S
from node.client.server_link import ServerLink
from node.rpc.call_timer import TRANSFER_S_MAX
from node.rpc.client import ClientConnection


class ThroughServer:
    """The `node.federation.backend.Route` of a client agent."""

    relay_s = TRANSFER_S_MAX

    def __init__(self, link: ServerLink) -> None:
        self._link = link

    async def connection(self, datacenter: str, timeout_s: float) -> ClientConnection:
        """See Route.connection."""
        return await self._link.connection(timeout_s)

    def open_connection(self, datacenter: str) -> ClientConnection | None:
        """See Route.open_connection."""
        return self._link.open_connection()

    @asynccontextmanager
    async def bulk_connection(self, datacenter: str) -> AsyncIterator[ClientConnection]:
        """See Route.bulk_connection. It carries no heartbeats, so a transfer cannot delay them."""
        connection = await self._link.extra_connection(QUERY_TIMEOUT_S)
        try:
            connection.allow_long_pauses()
            yield connection
        finally:
            connection.close()
