"""The federation's links, in the form that replication uses."""

from collections.abc import Awaitable, Callable

from node.backend.rpc.client import ClientConnection
from node.multicluster.federation.server import Federation


class Links:
    """The links to the servers of other datacenters. Names are in lower case."""

    def __init__(self, federation: Federation) -> None:
        self._federation = federation

    def datacenters(self) -> dict[str, str]:
        """Return the cluster IDs of the linked datacenters, by name."""
        return {name: link.cluster_id for name, link in self._federation.local.rows().items() if not link.removed}

    def was_removed(self, datacenter: str) -> bool:
        """Whether a datacenter was removed from the federation."""
        link = self._federation.local.rows().get(datacenter)
        return link is not None and link.removed

    def acl_enabled(self, datacenter: str) -> bool | None:
        """Whether a datacenter has ACLs enabled; None if it is not linked."""
        link = self._federation.local.rows().get(datacenter)
        return None if link is None or link.removed else link.acl_enabled

    def serve(self, method: str, handler: Callable[[str, bytes], Awaitable[bytes]]) -> None:
        """Handle a method. ``handler`` receives the caller's verified datacenter and the request."""
        self._federation.add_method(method, lambda call: handler(call.peer.datacenter.lower(), call.body))

    async def connect(self, datacenter: str) -> ClientConnection:
        """Return a connection to one of a datacenter's servers. Raises NoPath."""
        return await self._federation.connection(datacenter)
