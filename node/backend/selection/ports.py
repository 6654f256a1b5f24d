"""Finds the port names that services declare."""

from collections.abc import Iterable

from node.backend.interface import Reads
from raftstate.entries.port_uses import PortNames, PortUse
from raftstate.model.proxy.transparent import MeshService
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.rows.intention import WILDCARD


async def declared_port_names(backend: Reads, uses: Iterable[PortUse]) -> PortNames:
    """Return the names for the services of these uses. A service that ACLs hide in part is left out."""
    declared = {}
    for service in sorted({use.service for use in uses}):
        if service == WILDCARD:
            results = [await backend.query("catalog.virtual_addresses", {}, mode="stale")]
            lists = [row.ports for row in results[0].decode(list[MeshService])]
        else:
            queries = ("health.service", "health.connect")
            results = [await backend.query(query, {"service": service}, mode="stale") for query in queries]
            rows = (row.service for result in results for row in result.decode(list[InstanceHealth]))
            ports = (row.proxy.local_service_ports if row.proxy else row.ports for row in rows)
            lists = [tuple(item.name for item in items or ()) for items in ports]
        if lists and not any(result.filtered for result in results):
            declared[service] = {name for names in lists for name in names}
    return declared
