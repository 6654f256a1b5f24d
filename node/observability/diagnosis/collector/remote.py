"""Collects the far side of a path between clusters, and explains the gaps that links and ACLs leave."""

from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from node.backend.interface import backend_of
from node.backend.selection.gateways import entries_of
from node.backend.selection.listed_instances import instances_query, remote_endpoints
from node.backend.selection.peer_plans import with_exports
from node.errors import NodeError
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import paths as codes
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.collector.targets import quoted_filter, with_exclusion
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.instances import NOT_REGISTERED, InstanceStatus
from raftstate.entries.kinds.exported_services import EXPORTED_SERVICES, NAME
from raftstate.model.proxy.plan import NO_INSTANCES, Plan, Target
from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.rows.catalog import CRITICAL, SIDECAR_SUFFIX, STREAM_CHECK, InstanceHealth
from raftstate.model.rows.peering import ExportedService, ExportedSplit
from raftstate.model.values.clusters import describe_cluster, peer_of, qualified_name
from raftstate.model.values.filter import BadFilter
from raftstate.model.values.identity import Identity
from raftstate.state.exports import applies_routing, exported_splits
lazy from proxy.identity.peer import Revoked


@dataclass
class RemoteCallees:
    """The instances of a target in another cluster. Their nodes are named ``NODE@CLUSTER``."""

    statuses: list[InstanceStatus] = field(default_factory=list)
    endpoints: dict[tuple[str, str], Endpoint] = field(default_factory=dict)
    """By the node and ID of a status."""
    gap: Finding | None = None
    """Why there are none."""


async def remote_caller_gap(collector: Collector, caller: Identity) -> Finding | None:
    """Return why this cluster's sidecars reject the certificate of a caller in another cluster, if they do."""
    trusted = await collector.linked_trust()
    if all(row.cluster != caller.cluster for row in trusted):
        return codes.CLUSTER_NOT_TRUSTED(place=describe_cluster(caller.cluster))
    if reason := Revoked((), trusted).reason(caller):
        return codes.REMOTE_CALLER_REVOKED(source=caller.name, reason=reason, place=describe_cluster(caller.cluster))
    return None


async def with_peer_exports(collector: Collector, plan: Plan) -> Plan:
    """Complete a plan as the callers' agents do. `remote_callees` reports a peer that cannot be read."""
    exports: dict[str, ExportedService] = {}
    for target in plan.targets.values():
        if peer := peer_of(target.cluster):
            with suppress(NodeError):
                result = await collector.unfiltered.peer(peer).query("peering.exports", mode="stale")
                for row in result.decode(list[ExportedService]):
                    if row.name.lower() == target.service.lower():
                        exports[target.id] = row
    return with_exports(plan, exports)


async def splits_for_peer(collector: Collector, service: str, peer: str) -> tuple[ExportedSplit, ...]:
    """Return where a service's resolver and splitter send a peer's calls; nothing if they do not apply."""
    entries = await entries_of(collector.unfiltered)
    if not applies_routing(entries.get((EXPORTED_SERVICES.name, NAME)) or {}, service, peer):
        return ()
    rows = (await collector.unfiltered.query("exports.list")).value
    exported = {row["Service"].lower() for row in rows if peer in row["Consumers"]["Peers"]}
    if service.lower() not in exported:
        return ()
    return exported_splits(service, lambda kind, name: entries.get((kind, name)), collector.datacenter, exported)


async def no_exported_target(collector: Collector, service: str, peer: str) -> Finding:
    """Return the diagnosis for an export whose resolver and splitter select nothing that the peer may call."""
    entries = await entries_of(collector.unfiltered)
    params = {"service": service, "datacenter": collector.datacenter}
    plan = (await collector.backend.query("discovery.chain", params)).decode(Plan)
    visible = {item.service.lower() for item in plan.targets.values() if collector.may_read("service", item.service)}
    splits = exported_splits(service, lambda kind, name: entries.get((kind, name)), collector.datacenter, visible)
    if name := next((item.service for split in splits if split.weight for item in split.targets), ""):
        return codes.TARGET_NOT_EXPORTED(chain=service, target=name, peer=peer)
    return codes.NO_TARGET_EXPORTED(chain=service, peer=peer)


async def remote_callees(collector: Collector, target: Target) -> RemoteCallees:
    """Read a target's instances, as the callers' agents do."""
    cluster = target.cluster
    place = describe_cluster(target.cluster)
    name = target.description
    if all(row.cluster != cluster for row in await collector.linked_trust()):
        return RemoteCallees(gap=codes.CLUSTER_NOT_TRUSTED(place=place))
    if target.remote_filter == NO_INSTANCES:  # the peer does not reveal the names of services that it does not export
        return RemoteCallees(gap=codes.REMOTE_TARGET_NOT_EXPORTED(target=name, place=place, chain=target.service))
    try:
        backend = backend_of(collector.unfiltered, cluster)
        result = await backend.query(instances_query(cluster), {"service": target.service}, mode="stale")
    except NodeError as error:
        return RemoteCallees(gap=codes.REMOTE_INSTANCES_UNKNOWN(target=name, error=error))
    rows = [row for row in result.decode(list[InstanceHealth]) if collector.may_read("node", row.node.node)]
    callees = RemoteCallees()
    try:
        matching = remote_endpoints(rows, target)
    except BadFilter as error:
        text = f"its filter {quoted_filter(target)} cannot be applied: {error}"
        return RemoteCallees(gap=codes.REMOTE_SUBSET_INVALID(target=name, error=text))
    for row, endpoint in matching:
        node = qualified_name(endpoint.node, cluster)
        failing = next((check.name or check.check_id for check in row.checks if check.status == CRITICAL), "")
        status = InstanceStatus(endpoint.service_id, node, cluster=cluster, service=target.service)
        if row.in_maintenance():
            status = replace(
                status, maintenance_check=next(check for check in row.checks if check.status == CRITICAL)
            )
        detail = ": its sidecar is not running, or not connected to its agent" if failing == STREAM_CHECK else ""
        if failing:
            status = replace(status, check_error=f"{failing!r}{detail}", failing_check_name=failing)
        callees.statuses.append(with_exclusion(status, row, target))
        callees.endpoints[node, endpoint.service_id] = endpoint
    if not callees.statuses:
        case = Case.PEER if peer_of(cluster) else Case.USUAL
        or_unexported = ", or is not exported" if peer_of(cluster) else ""
        callees.gap = _hidden_nodes(collector, name) or codes.REMOTE_NOT_REGISTERED(
            case=case, target=name, place=place, or_unexported=or_unexported
        )
    return callees


def hidden_instances(
    collector: Collector, service: str, instances: Sequence[InstanceStatus], catalog: Container[str]
) -> Finding | None:
    """Return the missing permission, if it may be why a service has no instance, sidecar or terminating gateway.

    ``catalog``: the names of the registered services that the token may read. The result depends only on those and
    on the token's rules, so it reveals nothing hidden.
    """
    if collector.reader is None:
        return None
    if not instances:
        if not collector.may_read("service", service):
            return codes.HIDDEN(what=f"any instance of {service}", permission=f"service:read on {service}")
        return _hidden_nodes(collector, service) if service in catalog else None
    if all(item.lacks_gateway for item in instances) and not collector.reader.can_read_all("service", "node"):
        return codes.HIDDEN(
            what=f"a terminating gateway for {service}",
            permission="service:read on the gateway and node:read on its node",
        )
    sidecar = service + SIDECAR_SUFFIX
    if all(item.sidecar_error == NOT_REGISTERED for item in instances) and not collector.may_read("service", sidecar):
        return codes.HIDDEN(what=f"a sidecar of {service}", permission=f"service:read on {sidecar}")
    return None


def _hidden_nodes(collector: Collector, service: str) -> Finding | None:
    """Return the missing permission for a service without visible instances, unless the token may read all nodes."""
    if collector.reader is None or collector.reader.can_read_all("node"):
        return None
    return codes.HIDDEN(what=f"any instance of {service}", permission="node:read on the nodes that run it")
