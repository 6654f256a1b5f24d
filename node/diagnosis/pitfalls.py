"""Valid configuration under which some calls fail, found before any does. Pure.

Each case may also be intended, so ``lictor status`` shows it as a warning or a note. ``lictor upgrade -dry-run``
applies the same rules to a cluster of an earlier release.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from node.diagnosis.access import Access
from node.diagnosis.evidence import Evidence, ProxyState
from node.diagnosis.problems import INFO
from node.diagnosis.references import read_command, services_of
from raftstate.chain.compiler import DEFAULTS, compile_plan
from raftstate.chain.gateway_trust import forwarders
from raftstate.chain.ingress import INGRESS, exposed_services, services_behind_ingress
from raftstate.chain.kinds.api_gateway import API_GATEWAY
from raftstate.chain.kinds.http_route import HTTP_ROUTE
from raftstate.chain.kinds.ingress_gateway import ALL, IngressEntry
from raftstate.chain.kinds.request_limits import REQUEST_LIMITS
from raftstate.chain.protocols import declared_protocol
from raftstate.chain.schema import BadEntry
from raftstate.model.catalog import GATEWAYS
from raftstate.model.plan import HTTP_PROTOCOLS
from raftstate.model.request_limits import CLIENT
from raftstate.model.wording import join_names


class Pitfall(NamedTuple):
    """An entry under which some calls fail."""

    entry: tuple[str, str]
    """Its kind and name."""
    text: str
    remedy: str
    source: str = ""
    service: str = ""

    @property
    def note(self) -> str:
        """The text and the remedy in one line."""
        return f"{self.text}; {self.remedy}"


class HttpBackend(NamedTuple):
    """A service to which a gateway sends HTTP requests, and the entry that routes them."""

    gateway: str
    entry: tuple[str, str]
    service: str


def http_backends(evidence: Evidence) -> Iterator[HttpBackend]:
    """Yield the services that the gateways' HTTP routes name."""
    gateways = evidence.names_of([API_GATEWAY.name])
    for (kind, name), entry in sorted(evidence.entries.items()):
        if kind == HTTP_ROUTE.name:
            parents = {parent.get("Name", "") for parent in entry.get("Parents") or ()}
            for gateway in sorted(parents.intersection(gateways)):
                yield from (HttpBackend(gateway, (kind, name), service) for service in services_of(kind, entry))
        elif kind == INGRESS:
            behind = services_behind_ingress(entry, evidence.lookup, lambda: evidence.mesh_services)
            services = {service for service, listener, _ in behind if listener.protocol != "tcp"}
            yield from (HttpBackend(name, (kind, name), service) for service in sorted(services))


def partly_denied_routes(evidence: Evidence, access: Access) -> Iterator[Pitfall]:
    """Yield the services that a gateway reaches through a router, splitter or resolver, but may not call.

    A service is left out if an intention denies exactly that gateway.
    """
    seen: set[tuple[str, str]] = set()
    for gateway, entry, service in http_backends(evidence):
        if not (by_kind := access.chain_targets_by_kind(service)):
            continue
        for target in _local_targets(evidence, service):
            if target == service or (gateway, target) in seen or access.allows(gateway, target):
                continue
            seen.add((gateway, target))
            kind = next((kind for kind, names in by_kind.items() if target in names), "routing")
            effect = f"{' '.join(entry)} routes to {service}, whose {kind} selects {target}"
            denial = access.denied(gateway, target, effect)
            if denial.level != INFO:
                yield Pitfall(entry, denial.text, denial.remedy, gateway, target)


def _local_targets(evidence: Evidence, service: str) -> list[str]:
    try:
        plan = compile_plan(service, evidence.lookup, "", at_gateway=True)
    except BadEntry:  # the gateway reports the error
        return []
    return sorted({target.service for target in plan.targets.values() if not target.cluster})


def left_out_by_wildcards(evidence: Evidence, access: Access, gateway: str) -> Iterator[tuple[int, str]]:
    """Yield port and service for each allowed HTTP service that a wildcard listener leaves out for its protocol."""
    for listener in msgspec.convert(evidence.entries[INGRESS, gateway], IngressEntry).listeners:
        if any(service.name == ALL for service in listener.services):
            exposed = {
                item.name for item in exposed_services(listener, evidence.lookup, lambda: evidence.mesh_services)
            }
            for name in sorted(evidence.mesh_services - exposed):
                if declared_protocol(evidence.entries, name) in HTTP_PROTOCOLS and access.allows(gateway, name):
                    yield listener.port, name


def unexposed_services(evidence: Evidence, access: Access) -> Iterator[Pitfall]:
    """Yield the gateways whose wildcard leaves out services that no other listener exposes either."""
    for gateway in evidence.names_of([INGRESS]):
        left_out = {name for _, name in left_out_by_wildcards(evidence, access, gateway)}
        behind = services_behind_ingress(
            evidence.entries[INGRESS, gateway], evidence.lookup, lambda: evidence.mesh_services
        )
        if names := sorted(left_out.difference(name for name, _, _ in behind)):
            services = join_names(f"{name} ({declared_protocol(evidence.entries, name)})" for name in names)
            text = (
                f"the wildcard of {INGRESS} {gateway} exposes only services with its listener's protocol, so "
                f"requests for {services} get a 404"
            )
            remedy = f"to expose them, add a listener with their protocol: {read_command(INGRESS, gateway)}"
            yield Pitfall((INGRESS, gateway), text, remedy, source=gateway)


def untrusted_forwarders(evidence: Evidence, access: Access) -> Iterator[Pitfall]:
    """Yield the per-client rate limits of services that have callers whose ``X-Forwarded-For`` they ignore."""
    gateways = evidence.names_of(GATEWAYS)
    for service in evidence.names_of([REQUEST_LIMITS.name]):
        limits = evidence.entries[REQUEST_LIMITS.name, service].get("Limits") or ()
        if service in gateways or not any(limit.get("Per", "").lower() == CLIENT for limit in limits):
            continue
        trusted = forwarders(evidence.lookup(DEFAULTS, service) or {})
        callers = {
            proxy.service
            for proxy in evidence.proxies
            if proxy.service not in (service, *gateways) and proxy.service.lower() not in trusted
            if _may_call(proxy, service, access) and access.allows(proxy.service, service)
        }
        if callers:
            text = (
                f"{REQUEST_LIMITS.name} {service} counts all requests from {join_names(sorted(callers))} as one "
                "client each, and ignores their X-Forwarded-For"
            )
            remedy = f"if a caller is a reverse proxy, add it to TrustForwardedFor in {DEFAULTS} {service}"
            yield Pitfall((REQUEST_LIMITS.name, service), text, remedy, service=service)


def _may_call(proxy: ProxyState, service: str, access: Access) -> bool:
    """Whether a sidecar has an upstream that reaches a service, or does not report its upstreams."""
    if proxy.kind or proxy.dependencies is None:
        return not proxy.kind
    return any(service in access.targets(upstream.service) for upstream in proxy.dependencies.upstreams)
