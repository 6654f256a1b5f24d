"""Finds the instances at the ends of a path."""

from dataclasses import dataclass
from typing import Any, TypeForm

import msgspec

from node.backend.fairness.scheduler import batches, pause
from node.backend.fairness.subtasks import gather
from node.backend.selection.gateways import entries_of
from node.backend.selection.proxy_settings import endpoints_of
from node.backend.selection.unnamed_instances import unnamed_among
from node.observability.diagnosis.catalog.paths import REMOTE_SUBSET_INVALID
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.collector.remote import hidden_instances, remote_callees
from node.observability.diagnosis.collector.targets import empty_subset, with_exclusion
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.instances import InstanceStatus, gateways_among, instance_status, proxied_id
from node.observability.traffic.egress import ExternalServices
from raftstate.entries.destination import stored_destination
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.rows.catalog import KIND_CONNECT_PROXY, InstanceHealth, ServiceProxy, to_catalog_service
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.port_table import PortTable
from raftstate.model.rows.ports import default_port_name, port_reference
from raftstate.model.values.filter import BadFilter
from raftstate.model.values.identity import Identity
lazy from proxy.identity.peer import Revoked


@dataclass(frozen=True)
class End:
    """One end of a path."""

    service: str
    instance: str = ""
    """Empty for all instances."""
    cluster: str = ""
    port: str = ""
    """A destination's named port."""


async def rows_of[T](collector: Collector, query: str, kind: TypeForm[T], **params: Any) -> T:
    """Return a query's decoded result."""
    return (await collector.backend.query(query, params)).decode(kind)


async def instances_of(collector: Collector, service: str) -> list[InstanceHealth]:
    """Return a service's instances, without sidecars."""
    rows = await rows_of(collector, "health.service", list[InstanceHealth], service=service)
    return [row for row in rows if row.service.kind != KIND_CONNECT_PROXY]


async def defaults_of(collector: Collector, service: str) -> list[Any]:
    """Return the service's ``service-defaults`` and the ``proxy-defaults``; None for a missing entry."""
    keys = ({"kind": "service-defaults", "name": service}, {"kind": "proxy-defaults", "name": "global"})
    return [item.value for item in await gather(*(collector.backend.query("config.get", key) for key in keys))]


async def statuses_of(
    collector: Collector, revocations: tuple[Revocation, ...], service: str, instance: str
) -> tuple[list[InstanceStatus], list[InstanceHealth], list[InstanceHealth]]:
    """Return a service's instances (as `InstanceStatus`), their sidecars, and their catalog rows.

    ``instance`` selects a single instance. For an external service, its terminating gateways are returned in
    place of the instances and sidecars.
    """
    apps, proxies = await gather(
        instances_of(collector, service), rows_of(collector, "health.connect", list[InstanceHealth], service=service)
    )
    if instance:
        apps = [row for row in apps if row.service.id == instance]
    rows = apps
    if gateways := gateways_among(proxies, service):
        rows = [row for name in gateways for row in await instances_of(collector, name)]
    instance_keys = {(row.node.node, row.service.id) for row in rows}
    proxies = [row for row in proxies if (row.node.node, proxied_id(row)) in instance_keys]
    by_node: dict[str, list[InstanceHealth]] = {}
    for row in proxies:
        by_node.setdefault(row.node.node, []).append(row)
    revoked = Revoked(revocations)
    statuses = [
        msgspec.structs.replace(
            instance_status(row, by_node.get(row.node.node, ())),
            revocation=revoked.reason(Identity(row.service.service, row.service.id)),
        )
        async for batch in batches(rows)
        for row in batch
    ]
    unnamed = unnamed_among((to_catalog_service(row.node, row.service) for row in apps), proxies)
    if problems := {(item.node, item.id): item.problem for item in unnamed}:
        by_service = revoked.reason(Identity(service=apps[0].service.service))
        statuses = [
            _unnamed(item, problems[item.key], by_service) if item.key in problems else item for item in statuses
        ]
    if on_node := {(row.node, row.service_id) for row in revocations if row.node}:
        statuses = [_revoked_on_node(item) if (item.node, item.id) in on_node else item for item in statuses]
    if rows and revoked.reason(Identity(service=rows[0].service.service)):
        statuses = [msgspec.structs.replace(item, is_service_revoked=True) for item in statuses]
    if not rows and not instance and stored_destination((await defaults_of(collector, service))[0]):
        statuses = [InstanceStatus(service, "", lacks_gateway=True, is_external=True)]
    if any(item.lacks_gateway for item in statuses):
        linked_to = tuple(ExternalServices(await entries_of(collector.backend, services=())).gateways_of(service))
        statuses = [msgspec.structs.replace(item, linked_gateways=linked_to) for item in statuses]
    return statuses, proxies, apps


class Callees:
    """The instances of a path's targets."""

    def __init__(self, collector: Collector, revocations: tuple[Revocation, ...], names: dict[str, Any]) -> None:
        """``names`` has the services that the token may see."""
        self._collector = collector
        self._revocations = revocations
        self._names = names
        self.statuses: list[InstanceStatus] = []
        self.by_target: dict[Target, frozenset[tuple[str, str]]] = {}
        self.endpoints: dict[tuple[str, str], Endpoint] = {}
        self.ports: set[int] = set()
        self.remote_gap: Finding | None = None
        self.hidden_gap: Finding | None = None
        self.empty_subsets: dict[str, Finding] = {}
        self.sidecars: dict[str, ServiceProxy] = {}
        """The sidecars of the local targets, by instance."""
        self.called_ports: dict[str, str] = {}
        """By instance or terminating gateway: the name of the port that gets the calls, if it has one."""
        self.pods: dict[str, Endpoint] = {}
        """By instance: the pods of a Kubernetes Service, to which the intentions of their own identities apply."""
        self.probed_as: dict[str, str] = {}
        """For the same instances: the `port_reference` under which the caller's agent finds them."""

    async def add_remote(self, target: Target) -> None:
        """Add a target in another cluster."""
        remote = await remote_callees(self._collector, target)
        self.statuses += remote.statuses
        self.endpoints |= remote.endpoints
        self.by_target[target] = frozenset(remote.endpoints)
        self.remote_gap = self.remote_gap or remote.gap
        if remote.gap is not None and remote.gap.code is REMOTE_SUBSET_INVALID:
            self.empty_subsets[target.description] = remote.gap

    async def add_local(self, target: Target, instance: str) -> None:
        """Add a target in this cluster. ``instance`` selects a single instance."""
        statuses, proxies, apps = await statuses_of(self._collector, self._revocations, target.service, instance)
        self.hidden_gap = self.hidden_gap or hidden_instances(self._collector, target.service, statuses, self._names)
        self.sidecars |= {proxied_id(row): row.service.proxy for row in proxies if row.service.proxy is not None}
        self.ports |= {app.service.port for app in apps}
        try:
            matching = {(endpoint.node, endpoint.service_id): endpoint for endpoint in endpoints_of(proxies, target)}
        except BadFilter as error:
            self.empty_subsets[target.description] = empty_subset(target, proxies, error)
            return
        if proxies and target.subset_filter and not (matching or target.port):
            self.empty_subsets[target.description] = empty_subset(target, proxies, None)
        self.endpoints |= matching
        await pause()
        external = PortTable().including(app.service.ports for app in apps if app.service.ports)
        for item in matching.values():
            default = external.default if item.gateway else default_port_name(item.ports)
            self.called_ports[item.service_id] = target.port or default
            if item.service.lower() != target.service.lower():
                self.pods[item.service_id] = item
                self.probed_as[item.service_id] = port_reference(target.service, target.port or "")
        rows = {(row.node.node, proxied_id(row)): row for row in (*apps, *proxies)}
        selected = [
            with_exclusion(status, rows.get(status.key), target)
            for status in statuses
            if not (target.filter or target.port) or status.key in matching
        ]
        self.statuses += selected
        self.by_target[target] = frozenset(item.key for item in selected)

    def port_names(self) -> tuple[str, ...] | None:
        """Return the names of the local instances' ports; None if none has a sidecar."""
        names = {item.name for proxy in self.sidecars.values() for item in proxy.local_service_ports or ()}
        return tuple(sorted(names)) if self.sidecars else None


def _unnamed(instance: InstanceStatus, problem: str, service_revocation: str) -> InstanceStatus:
    """Only a revocation of its whole service stops such an instance."""
    is_unmatched = bool(instance.revocation) and not service_revocation
    return msgspec.structs.replace(
        instance, unnamed=problem, revocation=service_revocation, has_unmatched_revocation=is_unmatched
    )


def _revoked_on_node(instance: InstanceStatus) -> InstanceStatus:
    reason = f"instance {instance.id} on {instance.node} is revoked"
    return msgspec.structs.replace(instance, revocation=reason, is_revoked_on_node=True)
