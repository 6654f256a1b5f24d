"""Diagnoses upstreams, and the services that upstreams and configuration entries depend on."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from node.diagnosis.access import Access
from node.diagnosis.call_facts import Facts
from node.diagnosis.evidence import Evidence, ListenerKey, ProxyState
from node.diagnosis.instance_status import Reason, gateways_among
from node.diagnosis.objects import FAILING, SERVICE, UPSTREAM, WORKING, DeclaredObject, Finding, failing, object_id
from node.diagnosis.problems import DEGRADED, STOPPED, Problem, one_line
from node.diagnosis.references import services_of, suggestion
from node.diagnosis.remedies import why_remedy
from node.diagnosis.remote_services import remote_service
from node.diagnosis.root_causes import service_problems
from node.traffic.older import Entries
from raftstate.chain.destination import stored_destination
from raftstate.chain.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.chain.listener_name import is_listener
from raftstate.model.clusters import split_qualified_name
from raftstate.model.observations import ANY_SERVICE, ConfigError, UpstreamState
from raftstate.model.sidecar import ProbeResult
from raftstate.model.transparent import AMBIGUOUS, parse_upstream_name
from raftstate.model.wording import join_names


def needed_services(entries: Entries, proxies: Sequence[ProxyState]) -> dict[str, list[str]]:
    """Return, for each service, descriptions of the entries and upstreams that send calls to it."""
    dependents: dict[str, dict[str, None]] = {}
    for (kind, name), entry in sorted(entries.items()):
        for service in services_of(kind, entry):
            if service != name or "Parents" in entry:  # a service's own entries do not count as using it
                dependents.setdefault(service, {})[f"{kind} {name}"] = None
    for proxy, upstream in _upstreams(proxies):
        if upstream.service and not upstream.on_demand:  # a past call is no reason for a service to exist
            dependents.setdefault(upstream.service, {})[f"an upstream of {proxy.service}"] = None
    return {service: list(users) for service, users in dependents.items()}


def _upstreams(proxies: Sequence[ProxyState]) -> Iterator[tuple[ProxyState, UpstreamState]]:
    for proxy in proxies:
        if proxy.dependencies is not None:
            yield from (
                (proxy, upstream) for upstream in proxy.dependencies.upstreams if not is_listener(upstream.service)
            )


def upstreams(evidence: Evidence, access: Access) -> Iterator[DeclaredObject]:
    """Yield one object for each upstream of each service, however many instances have it."""
    grouped: dict[tuple[str, str], list[tuple[ProxyState, UpstreamState]]] = {}
    needed = needed_services(evidence.entries, evidence.proxies)
    for proxy, upstream in _upstreams(evidence.proxies):
        has_error = any(error.upstream == upstream.name for error in _config_errors(proxy))
        if upstream.on_demand and not (
            has_error or upstream.service in needed or evidence.proxies_of(upstream.service)
        ):
            continue  # its service may have been retired. Calls that still fail are reported from the traffic
        grouped.setdefault((proxy.service, upstream.name), []).append((proxy, upstream))
    for (source, name), rows in grouped.items():
        services = sorted({upstream.service for _, upstream in rows if upstream.service})
        # Nobody has declared that an on-demand upstream must work. Its denied calls are reported from the traffic.
        declared = [] if rows[0][1].on_demand else services
        denials = (access.denial(source, service, f"the upstream {name} of {source}") for service in declared)
        finding = next(filter(None, (*(_unusable(evidence, *row) for row in rows), *denials)), Finding())
        needs = tuple(object_id(SERVICE, service) for service in services)
        yield DeclaredObject(UPSTREAM, name, finding, (object_id(SERVICE, source),), needs, owner=source)


def blocked_upstream(key: ListenerKey, probe: ProbeResult) -> Reason:
    """Describe an upstream whose port is listening, but failed a probe."""
    node, instance, name = key
    text = f"the upstream {name} of {instance} on {node} accepts no connections at {probe.address}: {probe.text}"
    return Reason("port", text, f"check the firewall on {node}: it must allow local connections to {probe.address}")


def _config_errors(proxy: ProxyState) -> Sequence[ConfigError]:
    return proxy.dependencies.config_errors if proxy.dependencies is not None else ()


def _config_finding(proxy: ProxyState, error: ConfigError) -> Finding:
    text = f"the Envoy of {proxy.display_name} does not apply part of its configuration: {one_line(error.text)}"
    remedy = f"correct what the error names; Envoy's output and the agent's log on {proxy.node} have the details"
    cause = "upstream" if error.upstream else "sidecar"
    return failing(cause, text, remedy, source=proxy.service, node=proxy.node)


def blocked_by_config(proxies: Iterable[ProxyState], facts: Facts) -> Reason | None:
    """Return the first part of the path between two services that an Envoy at either end does not apply."""
    callers, callees = ({(item.node, item.id) for item in side} for side in (facts.callers, facts.receivers))
    for proxy in proxies:
        key, used = (proxy.node, proxy.instance), {ANY_SERVICE}
        used.update(item.name for _, item in _upstreams([proxy]) if item.service == facts.destination)
        for error in _config_errors(proxy):
            if (key in callers and error.upstream in used) or (
                key in callees and error.source in (ANY_SERVICE, facts.source)
            ):
                finding = _config_finding(proxy, error)
                return Reason(finding.cause, finding.text, finding.remedy)
    return None


def _unusable(evidence: Evidence, proxy: ProxyState, upstream: UpstreamState) -> Finding | None:
    """Return why an upstream is unusable: it is not listening, has no destination, or failed a probe."""
    subject = f"the upstream {upstream.name} of {proxy.display_name}"
    if proxy.observations is not None and (error := proxy.observations.unbound.get(upstream.name)):
        remedy = "free the port, or give the upstream another one"
        return failing("port", f"{subject} is not listening: {error}", remedy, service=proxy.service, node=proxy.node)
    for config_error in _config_errors(proxy):
        if config_error.upstream == upstream.name:
            return _config_finding(proxy, config_error)
    if upstream.error and upstream.on_demand and parse_upstream_name(upstream.name)[1] == AMBIGUOUS:
        text = f"{proxy.display_name} has dialed a shared address: {upstream.error}"
        remedy = f"call a name such as {upstream.service}.virtual.consul, or give each its own address or port"
        return failing("upstream", text, remedy, service=upstream.service, source=proxy.service, node=proxy.node)
    if upstream.error and (cluster := split_qualified_name(upstream.service)[1]):
        if cluster not in evidence.trusted_clusters:
            return None  # reported for the service
        text = f"{subject} has no destination: {upstream.error}"
        remedy = why_remedy(proxy.service, upstream.service)
        return failing("upstream", text, remedy, service=upstream.service, source=proxy.service)
    if upstream.error:
        remedy = (
            f"lictor config chain {shlex.quote(upstream.service)}" if upstream.service else "correct the upstream"
        )
        text = f"{subject} has no destination: {upstream.error}"
        return failing("upstream", text, remedy, service=upstream.service, source=proxy.service, node=proxy.node)
    key = (proxy.node, proxy.instance, upstream.name)
    if (probe := evidence.upstream_probes.get(key)) is not None and probe.cause:
        reason = blocked_upstream(key, probe)
        return failing(reason.cause, reason.text, reason.remedy, source=proxy.service, node=proxy.node)
    return None


def services(evidence: Evidence, access: Access, problems: Sequence[Problem]) -> Iterator[DeclaredObject]:
    """Yield the services that have a sidecar or a dependent. ``problems``: the problems observed in traffic."""
    dependents = needed_services(evidence.entries, evidence.proxies)
    problem_by_service = {
        item.service: item for item in reversed(problems) if item.cause in ("errors", "outside", "port", "app")
    }
    problem_by_service |= service_problems(evidence.mesh)
    gateway_by_service = {
        service: name
        for name in evidence.names_of([TERMINATING_GATEWAY.name])
        for service in services_of(TERMINATING_GATEWAY.name, evidence.entries[TERMINATING_GATEWAY.name, name])
    }
    for name in sorted(dependents.keys() | {proxy.service for proxy in evidence.proxies if not proxy.kind}):
        item = _service(evidence, access, name, dependents.get(name, ()), gateway_by_service)
        if item.finding == Finding() and (problem := problem_by_service.get(name)) is not None:
            finding = Finding(text=problem.text, remedy=problem.remedy)
            if problem.level == STOPPED or problem.cause == "outside":
                finding = failing(problem.cause, problem.text, problem.remedy, None)
            item = replace(item, finding=finding)
        yield item


def _service(
    evidence: Evidence, access: Access, name: str, users: Sequence[str], linked: Mapping[str, str]
) -> DeclaredObject:
    """Return a service's state. ``users`` describes its dependents; ``linked`` maps services to their gateways."""
    for proxy in evidence.proxies_of(name):
        for error in _config_errors(proxy):
            if error.upstream in ("", ANY_SERVICE):  # the others are reported for their upstream
                state = FAILING if error.source == ANY_SERVICE else WORKING  # a failure spreads to all callers
                return DeclaredObject(SERVICE, name, replace(_config_finding(proxy, error), state=state))
    if evidence.proxies_of(name):
        return DeclaredObject(SERVICE, name)
    endpoints = evidence.mesh_endpoints.get(name, ())
    exists = name in evidence.services or stored_destination(evidence.entries.get(("service-defaults", name)))
    gateways = gateways_among(endpoints, name) or ([linked[name]] if name in linked else [])
    if exists and gateways:
        ids = tuple(object_id(TERMINATING_GATEWAY.name, gateway) for gateway in gateways)
        return DeclaredObject(SERVICE, name, needs=ids, details={"External": True})
    if exists and endpoints:
        return DeclaredObject(SERVICE, name)
    if chain_kinds := access.chain_targets_by_kind(name):
        return DeclaredObject(SERVICE, name, needs=tuple(object_id(kind, name) for kind in chain_kinds))
    needed_by = f"it is needed by {join_names(users)}"
    # Calls are known to fail only if a route or upstream has no other destination. A failover target may be unused.
    level = STOPPED if name in access.sole_targets else DEGRADED
    if not exists and split_qualified_name(name)[1]:
        return remote_service(name, evidence.trusted_clusters, needed_by, level)
    if exists:
        text = f"{name} has no sidecar, and no terminating gateway serves it; {needed_by}"
        remedy = f"add {name} to a terminating-gateway entry"
        if instances := evidence.instances.get(name):
            first = instances[0]
            start = f"on {first.node.node}: lictor connect -service-id {shlex.quote(first.service.id)}"
            remedy = f"{start}; if it is an external service, add it to a terminating-gateway entry"
        return DeclaredObject(SERVICE, name, failing("sidecar", text, remedy, level, service=name))
    create = f"start {name} with its sidecar"
    if name in linked:
        create = f"register {name} in the catalog or set a Destination in its service-defaults"
    remedy = f"{suggestion(name, evidence.services)}{create}, or remove the reference"
    text = f"{name} is not registered, so it has no instance; {needed_by}"
    return DeclaredObject(SERVICE, name, failing("not-registered", text, remedy, level, service=name))
