"""What behaves differently from release 0.6.0 on."""

from __future__ import annotations

from collections.abc import Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, Rule, values
from raftstate.model.rows.catalog import SIDECAR_SUFFIX
from raftstate.model.rows.port_table import PortTable
from raftstate.model.values.pod_identity import IDENTITY_PREFIX, is_pod_identity
from raftstate.model.values.pods import SYNC_PREFIX


def _port_tables(inventory: Inventory) -> dict[str, PortTable]:
    """Return the tables of the services that declare ports."""
    tables: dict[str, PortTable] = {}
    for row in inventory.instances:
        if ports := row.service.declared_ports:
            proxy = row.service.proxy
            name = (proxy.destination_service_name if proxy is not None else "") or row.service.service
            tables[name] = tables.get(name, PortTable()).including([ports])
    return tables


def _routed_ports(inventory: Inventory) -> Iterator[Affected]:
    tables = _port_tables(inventory)
    for kind in ("service-resolver", "service-splitter", "service-router"):
        for name, entry in inventory.entries(kind):
            failovers = list((entry.get("Failover") or {}).values())
            targets = [*failovers, *values(failovers, "Targets")]
            targets += [item for path in ("Redirect", "Splits", "Routes.Destination") for item in values(entry, path)]
            services = {name, *values(targets, "Service")} & tables.keys()
            is_remote = any(item.get(key) for item in targets for key in ("Peer", "Datacenter", "Datacenters"))
            defaults = {tables[service].common_default for service in services}
            if len(defaults) > 1 or (services and is_remote):
                change = "a call for a default port reaches each target's port of that name, not the target's default"
                yield Affected(kind, name, change, "give corresponding ports the same name in all targets")
            elif services and name not in inventory.services and kind != "service-resolver":
                yield Affected(kind, name, "the number of another port of its targets stops reaching the default one")


def _external_ports(inventory: Inventory) -> Iterator[Affected]:
    linked = set(values([entry for _, entry in inventory.entries("terminating-gateway")], "Services.Name"))
    meshed = {proxy.destination_service_name for _, proxy in inventory.sidecars}
    change = (
        "its terminating gateway starts to serve all its named ports, and to enforce the Ports of its intentions; "
        "transparent callers must dial a declared number"
    )
    for name in _port_tables(inventory):
        if name in linked or ("*" in linked and name not in meshed):
            yield Affected("service", name, change, "remove the ports that no caller may reach from its registration")


def _kubernetes_clusters(inventory: Inventory) -> Iterator[Affected]:
    for name in inventory.services:
        if name.startswith(SYNC_PREFIX):
            change = "its token can obtain any service's certificate until the cluster's setup is repeated"
            yield Affected("service", name, change, "after helm upgrade, run lictor kubernetes setup again")
        elif is_pod_identity(name) and not name.endswith(SIDECAR_SUFFIX):
            change = f"the prefix {IDENTITY_PREFIX} is reserved: a Kubernetes service account may get this identity"
            yield Affected("service", name, change, "rename it if you use Kubernetes")


RULES: tuple[Rule, ...] = (_kubernetes_clusters, _routed_ports, _external_ports)

NOTES = (
    "Since 0.5.0, `lictor status -check` passes despite warnings, such as a dead client host. For a monitor that "
    "must fail on them, use `lictor status -strict`.",
    "A new agent without a node name is named after its whole hostname, not the part before the first dot. Existing "
    "nodes keep their names.",
)
