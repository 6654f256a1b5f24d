"""Federation status queries, available on any node. `Backend.at` reads and writes in another datacenter."""

from node.backend.interface import Reads
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import GetFederation, LinkStatus

# The states of a link, and of each of its servers.
UP = "up"
DOWN = "down"


async def links(backend: Reads) -> list[LinkStatus]:
    """Return the links as this node's server sees them: the nearest first, those that are down last."""
    return (await call_operator(backend, GetFederation()))["Links"]


async def is_dialable(backend: Reads) -> bool:
    """Return the servers' ``federation.dialable`` setting, which changes only when they restart."""
    return (await call_operator(backend, GetFederation())).get("Dialable", True)


async def datacenters(backend: Reads, own: str) -> list[str]:
    """Return the names of all datacenters: ``own`` first, then the others by round-trip time."""
    return [own, *(link["Datacenter"] for link in await links(backend))]
