"""Reads the port tables from which the callers' agents route a port; see `node.agent.proxy_config.port_tables`."""

from msgspec.structs import replace

from node.backend.fairness.subtasks import gather
from node.backend.interface import backend_of
from node.backend.selection.listed_instances import instances_query
from node.backend.selection.port_routing import PortRouting, target_key
from node.errors import NodeError
from node.observability.diagnosis.collector import Collector
from raftstate.model.proxy.plan import Plan
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.rows.port_table import PortTable


async def port_table(collector: Collector, service: str, cluster: str) -> PortTable:
    """Return a service's table. In another cluster, it has only the ports of the current sidecars."""
    table, rows = await gather(_stored_table(collector, service, cluster), _sidecars(collector, service, cluster))
    table = table.including(ports for row in rows if (ports := row.service.declared_ports))
    return replace(table, has_instances=table.has_instances or bool(rows))


async def _stored_table(collector: Collector, service: str, cluster: str) -> PortTable:
    if cluster:
        return PortTable()
    try:
        result = await collector.unfiltered.query("catalog.ports", {"service": service}, mode="stale")
    except NodeError:
        return PortTable()
    return result.decode(PortTable)


async def _sidecars(collector: Collector, service: str, cluster: str) -> list[InstanceHealth]:
    try:
        backend = backend_of(collector.unfiltered, cluster)
        result = await backend.query(instances_query(cluster), {"service": service}, mode="stale")
    except NodeError:  # an unreachable cluster is reported with its instances
        return []
    return result.decode(list[InstanceHealth])


async def port_routing(collector: Collector, plan: Plan, own: PortTable) -> PortRouting:
    """Return a plan with the tables of its targets."""
    targets = {target_key(target): target for target in plan.targets.values()}
    tables = {key: await port_table(collector, item.service, item.cluster) for key, item in targets.items()}
    return PortRouting(plan, own, tables)
