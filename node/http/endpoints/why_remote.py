"""The facts that ``lictor why`` needs about the far side of a call between clusters."""

from __future__ import annotations

import shlex
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from node.backend import backend_of
from node.diagnosis.instance_status import InstanceStatus, Reason
from node.diagnosis.remote_services import not_trusted
from node.errors import NodeError
from node.http.context import Context
from node.http.endpoints.why_hidden import hidden_nodes
from node.proxycfg.listed_instances import instances_query, remote_endpoints
from node.proxycfg.peer_plans import with_exports
from node.queries.gateways import entries_of
from raftstate.chain.kinds.exported_services import EXPORTED_SERVICES, NAME
from raftstate.model.catalog import CRITICAL, STREAM_CHECK, InstanceHealth
from raftstate.model.clusters import LinkedTrust, describe_cluster, peer_of, qualified_name, split_qualified_name
from raftstate.model.filter import BadFilter
from raftstate.model.identity import Identity
from raftstate.model.peering import ExportedService, ExportedSplit
from raftstate.model.plan import NO_INSTANCES, Plan, Target
from raftstate.model.sidecar import Endpoint
from raftstate.state.exports import applies_routing, exported_splits


@dataclass
class RemoteCallees:
    """The instances of a target in another cluster. Their nodes are named ``NODE@CLUSTER``."""

    statuses: list[InstanceStatus] = field(default_factory=list)
    endpoints: dict[tuple[str, str], Endpoint] = field(default_factory=dict)
    """By the node and ID of a status."""
    problem: Reason | None = None
    """Why there are none."""


async def locate(ctx: Context, name: str) -> tuple[str, str]:
    """Return the service and cluster of ``api``, ``api@dc2`` or ``api@eu.peer``. A local service takes precedence."""
    service, cluster = split_qualified_name(name)
    if not cluster or (await ctx.backend.query("intentions.resolve", {"reference": name})).value.get("Exists"):
        return name, ""
    return service, "" if cluster == ctx.datacenter.lower() else cluster


async def remote_caller_problem(ctx: Context, caller: Identity) -> Reason | None:
    """Return why this cluster's sidecars reject the certificate of a caller in another cluster, if they do."""
    from proxy.identity.peer import Revoked  # imports cryptography, which most agents have already loaded

    trusted = await _linked_trust(ctx)
    if all(row.cluster != caller.cluster for row in trusted):
        return not_trusted(caller.cluster)
    if reason := Revoked((), trusted).reason(caller):
        remedy = f"the operator of {describe_cluster(caller.cluster)} must restore the identity"
        return Reason("revoked", f"calls from {caller.name} are rejected: {reason}", remedy)
    return None


async def _linked_trust(ctx: Context) -> list[LinkedTrust]:
    return (await ctx.unfiltered.query("connect.linked_trust", mode="stale")).decode(list[LinkedTrust])


async def with_peer_exports(ctx: Context, plan: Plan) -> Plan:
    """Complete a plan as the callers' agents do. `remote_callees` reports a peer that cannot be read."""
    exports: dict[str, ExportedService] = {}
    for target in plan.targets.values():
        if peer := peer_of(target.cluster):
            with suppress(NodeError):
                result = await ctx.unfiltered.peer(peer).query("peering.exports", mode="stale")
                for row in result.decode(list[ExportedService]):
                    if row.name.lower() == target.service.lower():
                        exports[target.id] = row
    return with_exports(plan, exports)


async def splits_for_peer(ctx: Context, service: str, peer: str) -> tuple[ExportedSplit, ...]:
    """Return where a service's resolver and splitter send a peer's calls; nothing if they do not apply."""
    entries = await entries_of(ctx.unfiltered)
    if not applies_routing(entries.get((EXPORTED_SERVICES.name, NAME)) or {}, service, peer):
        return ()
    rows = (await ctx.unfiltered.query("exports.list")).value
    exported = {row["Service"].lower() for row in rows if peer in row["Consumers"]["Peers"]}
    if service.lower() not in exported:
        return ()
    return exported_splits(service, lambda kind, name: entries.get((kind, name)), ctx.datacenter, exported)


async def no_exported_target(ctx: Context, service: str, peer: str) -> Reason:
    """Return the diagnosis for an export whose resolver and splitter select nothing that the peer may call."""
    entries, chain = await entries_of(ctx.unfiltered), f"lictor config chain {shlex.quote(service)}"
    params = {"service": service, "datacenter": ctx.datacenter}
    plan = (await ctx.backend.query("discovery.chain", params)).decode(Plan)
    visible = {item.service.lower() for item in plan.targets.values() if ctx.may_read("service", item.service)}
    splits = exported_splits(service, lambda kind, name: entries.get((kind, name)), ctx.datacenter, visible)
    if name := next((item.service for split in splits if split.weight for item in split.targets), ""):
        text = f"calls to {service} are routed to {name}, which is not exported to peer {peer}"
        export = f"lictor services export -name {shlex.quote(name)} -consumer-peers {shlex.quote(peer)}"
        return Reason("route", text, f"{export}, or change the route: {chain}")
    return Reason("route", f"calls to {service} are routed to no service that is exported to peer {peer}", chain)


async def remote_callees(ctx: Context, target: Target) -> RemoteCallees:
    """Read a target's instances, as the callers' agents do."""
    cluster = target.cluster
    if all(row.cluster != cluster for row in await _linked_trust(ctx)):
        return RemoteCallees(problem=not_trusted(cluster))
    if target.remote_filter == NO_INSTANCES:  # the peer does not reveal the names of services that it does not export
        text = f"{target.description} is exported, but its resolver or splitter there selects no exported service"
        remedy = (
            f"in {describe_cluster(cluster)}: export the targets of lictor config chain {shlex.quote(target.service)}"
        )
        return RemoteCallees(problem=Reason("route", text, remedy))
    try:
        backend = backend_of(ctx.unfiltered, cluster)
        result = await backend.query(instances_query(cluster), {"service": target.service}, mode="stale")
    except NodeError as error:
        text = (
            f"the current instances of {target.description} are not known: {error}. Running sidecars keep calling "
            "the last known instances, so their calls may still succeed"
        )
        return RemoteCallees(problem=Reason("route", text, "check the link: lictor status"))
    rows = [row for row in result.decode(list[InstanceHealth]) if ctx.may_read("node", row.node.node)]
    try:
        callees, matching = RemoteCallees(), remote_endpoints(rows, target)
    except BadFilter as error:
        text = f"{target.description} has no instances: {error}"
        return RemoteCallees(problem=Reason("route", text, "correct the subset in its service-resolver"))
    for row, endpoint in matching:
        node = qualified_name(endpoint.node, cluster)
        failing = next((check.name or check.check_id for check in row.checks if check.status == CRITICAL), "")
        status = InstanceStatus(endpoint.service_id, node, cluster=cluster, service=target.service)
        if not endpoint.in_service:
            status = replace(status, maintenance=next(check for check in row.checks if check.status == CRITICAL))
        detail = ": its sidecar is not running, or not connected to its agent" if failing == STREAM_CHECK else ""
        callees.statuses.append(replace(status, failing=f"{failing!r}{detail}") if failing else status)
        callees.endpoints[node, endpoint.service_id] = endpoint
    if not callees.statuses:
        callees.problem = hidden_nodes(ctx, target.description)
    if not callees.statuses and callees.problem is None:
        action = "export it to this cluster, and start it" if peer_of(cluster) else "start it"
        exported = ", or is not exported" if peer_of(cluster) else ""
        text = f"{target.description} has no instance with a sidecar{exported}"
        callees.problem = Reason("not-registered", text, f"in {describe_cluster(cluster)}: {action} with its sidecar")
    return callees
