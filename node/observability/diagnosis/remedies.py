"""Chooses among the special remedies of calls that fail. Pure."""

from collections.abc import Iterable

from node.observability.diagnosis.cases import Case, Remedy
from node.observability.diagnosis.evidence import Decision, Evidence
from node.observability.diagnosis.instances import InstanceStatus
from raftstate.model.proxy.traffic import PeerCause, RefusalKind
from raftstate.model.rows.intention import peer_reference
from raftstate.model.values.address import host_port
from raftstate.model.values.clusters import describe_cluster, peer_of, split_qualified_name
from raftstate.model.values.identity import Identity


def location_of(evidence: Evidence, service: str) -> Remedy | None:
    """Return the remedy for a service in another cluster or behind Envoy; None for others."""
    name, cluster = split_qualified_name(service)
    if cluster:
        return Remedy(Case.REMOTE, remote_name=name, place=describe_cluster(cluster))
    return Remedy(Case.ENVOY) if evidence.traffic.uses_envoy(service) else None


def where_to_listen(instances: Iterable[InstanceStatus]) -> Remedy | None:
    """Return the remedy that names where a sidecar dials its app. An unusual port is the likeliest mistake."""
    by_case: dict[Case, Remedy] = {}
    for item in instances:
        if item.dialed is not None:
            case = Case.DIALED if item.port in (0, item.dialed[1]) else Case.OTHER_PORT
            by_case.setdefault(case, Remedy(case, id=item.id, dialed=host_port(*item.dialed), registered=item.port))
    return by_case.get(Case.OTHER_PORT) or by_case.get(Case.DIALED)


def how_to_allow(source: str, destination: str, decision: Decision | None, port: str = "") -> Remedy:
    """Return the remedy that allows calls. The destination's cluster decides."""
    name, cluster = split_qualified_name(destination)
    caller = Identity.named(source)
    is_exact = decision is Decision.DENIED_EXACTLY
    flags = ["-replace"] if is_exact else []
    if port:
        flags += "-port", port
    if decision is Decision.PER_INSTANCE:
        return Remedy(Case.INSTANCE)
    if decision in (Decision.OVERRULED, Decision.OVERRULED_EXACTLY):
        return Remedy(Case.OVERRULED)
    if decision in (Decision.PER_REQUEST, Decision.PER_REQUEST_WITH_DENY):
        return Remedy(Case.PERMISSIONS)
    if decision in (Decision.PER_PORT, Decision.OMITTED_PORT) and not peer_of(cluster):
        return Remedy(Case.PORTS, name=name)
    if peer := peer_of(cluster):
        return Remedy(Case.TO_PEER, peer=peer, name=name)
    if cluster:
        return Remedy(Case.TO_DATACENTER, arguments=(*flags, "-datacenter", cluster, source, name))
    if caller.peer:
        arguments = (*flags, peer_reference(caller.peer, caller.service), destination)
        return Remedy(Case.FROM_PEER, peer=caller.peer, arguments=arguments)
    if caller.cluster:
        return Remedy(Case.TO_DATACENTER, arguments=(*flags, caller.service, destination))
    if port:
        return Remedy(Case.AT_PORT, arguments=(*flags, source, destination))
    return Remedy(Case.EXACT if is_exact else Case.USUAL)


def stated_decision(peer_cause: str) -> Decision | None:
    """Return the decision for the `PeerCause` of a sidecar in another cluster, if it affects the remedy."""
    if peer_cause == PeerCause.PORTS:
        return Decision.PER_PORT
    return Decision.DENIED_EXACTLY if peer_cause == PeerCause.EXACT_INTENTION else None


def stated_cause(source: str, service: str, kind: str, peer_cause: str) -> Remedy:
    """Return the remedy for the `RefusalKind` and the `PeerCause` that a caller's proxy reports."""
    if kind != RefusalKind.DENIED:
        return Remedy(Case.of(kind))
    decision = Decision.PER_PORT if peer_cause == PeerCause.PORTS else None
    return how_to_allow(source, service, decision)
