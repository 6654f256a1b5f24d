"""Combines the servers' records of calls with the catalog, into the evidence for a prediction. Pure."""

from collections.abc import Iterable, Sequence
from datetime import datetime

from node.backend.protocol.call_rpcs import (
    EGRESS,
    ENVOY_CALLER,
    CallEvidence,
    GetCallEvidence,
    MeshInstance,
    RememberedPair,
    ReportedCalls,
    ServiceEvidence,
)
from node.observability.traffic.call_memory import known_since, merged_coverage, merged_pair
from node.security.ca.signing import ROOT_DAYS
from raftstate.model.proxy.protocol import protocol_of
from raftstate.model.rows.catalog import KIND_TERMINATING_GATEWAY, ServiceInstance
from raftstate.model.rows.intention import WILDCARD
from raftstate.model.rows.ports import OTHER_PORTS
from raftstate.model.values.clusters import split_qualified_name
from raftstate.model.values.name_case import name_key
from raftstate.model.values.pods import POD_UID_META
from raftstate.state import config_entries
from raftstate.state.kubernetes.routes import further_ports
from raftstate.state.store import Store


def evidence_of(store: Store, request: GetCallEvidence, parts: Sequence[ReportedCalls]) -> CallEvidence:
    """Return the evidence that the servers' ``parts`` give."""
    pairs: dict[tuple[str, str], RememberedPair] = {}
    for part in parts:
        for pair in part.pairs:
            key = pair.source, pair.destination
            pairs[key] = merged_pair(pairs[key], pair) if key in pairs else pair
    endpoints = store.services.by_destination
    gateways = _terminating_gateways(store)
    # The intentions of other clusters apply to the calls to their services.
    called = {name for _, name in pairs if name in endpoints or not split_qualified_name(name)[1]}
    egress = {name for _, name in pairs if name.startswith(EGRESS)}
    called -= egress
    if request.as_owner:  # other spellings may have other owners
        called &= set(request.services or ())
    coverage = merged_coverage(part.coverage for part in parts)
    reporting = {node for part in parts for node in part.reporting}
    uncounted = {name for part in parts for name in part.uncounted}
    created_at = cluster_created_at(store)
    services = {}
    for name in called | _registered(request, {*endpoints, *gateways} - {WILDCARD}):
        own = list(endpoints.get(name, {}).values())
        in_front = gateways.get(name) or ([] if own else gateways.get(WILDCARD, []))
        hosts = {row.node for row in (*own, *in_front)}
        envoy = pairs.get((ENVOY_CALLER, name))
        services[name] = ServiceEvidence(
            _instances(store, own),
            is_uncounted=name in uncounted or any(row.connect_native for row in own),
            envoy_until=envoy.last_call if envoy else 0.0,
            is_silent=bool(hosts) and hosts.isdisjoint(reporting),
            known_since=known_since(coverage, hosts, created_at),
        )
    if request.services == (EGRESS,):
        called = egress
    return CallEvidence(
        [pair for (source, name), pair in sorted(pairs.items()) if name in called and source != ENVOY_CALLER],
        [pair for part in parts for pair in part.open],
        services,
        {name: _instances(store, endpoints.get(name, {}).values()) for name in request.callers},
    )


def cluster_created_at(store: Store) -> float:
    """Return when the oldest root certificate was made. No call through the mesh is older."""
    ends = (datetime.fromisoformat(root.not_after) for root in store.ca_roots.rows.values() if root.not_after)
    rounding_s = 1.0
    return min((end.timestamp() - ROOT_DAYS * 86400 + rounding_s for end in ends), default=float("inf"))


def _registered(request: GetCallEvidence, names: set[str]) -> set[str]:
    """Return the requested services, with all their registered spellings."""
    if request.services is None:
        return names
    keys = set(map(name_key, request.services))
    return {*request.services, *(name for name in names if name_key(name) in keys)}


def _terminating_gateways(store: Store) -> dict[str, list[ServiceInstance]]:
    """Return the instances of the gateways that each external service, or ``*``, is linked to."""
    gateways: dict[str, list[ServiceInstance]] = {}
    for entry in config_entries.list_kind(store, KIND_TERMINATING_GATEWAY).value:
        for linked in entry.get("Services") or ():
            gateways.setdefault(linked["Name"], []).extend(store.services.gateways.get(entry["Name"], {}).values())
    return gateways


def _instances(store: Store, endpoints: Iterable[ServiceInstance]) -> tuple[MeshInstance, ...]:
    return tuple(dict.fromkeys(_instance(store, row) for row in endpoints))


def _instance(store: Store, endpoint: ServiceInstance) -> MeshInstance:
    ports = [port.name for port in endpoint.declared_ports] or [""]
    if endpoint.proxy is None:
        return MeshInstance(endpoint.id, tuple(ports))
    id = endpoint.proxy.destination_service_id
    app = store.services.rows.get((endpoint.node, id))
    if app is not None and POD_UID_META in app.meta:
        further = further_ports(store, endpoint.node, id).value
        ports += ("" if port.name == OTHER_PORTS else port.name for port in further)
    return MeshInstance(id, tuple(ports), protocol_of(endpoint.proxy.config))
