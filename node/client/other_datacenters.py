"""How a client agent reaches other datacenters: through its server, which relays the calls over its links."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from node.client.server_link import ServerLink
from node.rpc.call_timer import TRANSFER_S_MAX
from node.rpc.client import ClientConnection


class ThroughServer:
    """The `node.links.backend.Route` of a client agent."""

    relay_s = TRANSFER_S_MAX

    def __init__(self, link: ServerLink) -> None:
        self._link = link

    async def connection(self, datacenter: str, timeout_s: float) -> ClientConnection:
        """See Route.connection."""
        return await self._link.connection(timeout_s)

    def bulk_connection(self, datacenter: str) -> AbstractAsyncContextManager[ClientConnection]:
        """See Route.bulk_connection."""
        return self._link.bulk_connection()
