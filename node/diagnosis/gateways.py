"""The states of gateways, their listeners, and the attached routes."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from node.diagnosis.access import Access
from node.diagnosis.certificates import covered_hosts
from node.diagnosis.evidence import Evidence, ProxyState
from node.diagnosis.instance_status import InstanceStatus, blockers, health_problem, instance_status, proxied_id
from node.diagnosis.mesh_gateways import relay_findings
from node.diagnosis.objects import LISTENER, SERVICE, WORKING, DeclaredObject, Finding, failing, object_id, unknown
from node.diagnosis.problems import DEGRADED, INFO, STOPPED
from node.diagnosis.references import needs_of, read_command, services_of, suggestion
from node.traffic.older import Entries
from raftstate.chain.certificate_status import certificate_covers
from raftstate.chain.flat_plan import UPGRADE
from raftstate.chain.gateway_routes import ROUTES, AttachedRoutes, common_hosts, listing_of
from raftstate.chain.gateway_status import KINDS_WITH_STATUS, status
from raftstate.chain.ingress import INGRESS, translate_ingress
from raftstate.chain.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.chain.kinds.api_gateway import API_GATEWAY, GatewayEntry, Listener
from raftstate.chain.references import providers_of
from raftstate.model.catalog import ALL_GATEWAYS, GATEWAYS, KIND_MESH_GATEWAY
from raftstate.model.observations import HANDSHAKE
from raftstate.model.wording import join_names

NOT_CONNECTED = "no process is connected to the agent"


def gateway_names(entries: Entries, proxies: Sequence[ProxyState]) -> list[str]:
    """Return the gateways that have an entry or are registered."""
    return sorted(
        {name for kind, name in entries if kind in ALL_GATEWAYS} | {proxy.service for proxy in proxies if proxy.kind}
    )


@dataclass
class _Attachments:
    """The listeners and gateways that one route is attached to."""

    listeners: list[str] = field(default_factory=list)
    gateways: dict[str, None] = field(default_factory=dict)
    uncovered: Finding | None = None
    """Set if a listener's certificates do not cover all of the route's hostnames."""


class Gateways:
    """Walks from each gateway through its listeners to the routes."""

    def __init__(self, evidence: Evidence, access: Access, certificates: Mapping[str, DeclaredObject]) -> None:
        self._evidence, self._access, self._certificates = evidence, access, certificates
        self._attached: dict[tuple[str, str], _Attachments] = {}

    def objects(self) -> Iterator[DeclaredObject]:
        """Yield all gateways, listeners and routes. Any entry with ``Parents`` is a route."""
        evidence = self._evidence
        for name in gateway_names(evidence.entries, evidence.proxies):
            kinds = [kind for kind in sorted(ALL_GATEWAYS) if (kind, name) in evidence.entries]
            if any(proxy.kind == KIND_MESH_GATEWAY for proxy in evidence.proxies_of(name)):
                yield self._mesh_gateway(name)
            elif not kinds:
                yield self._without_entry(name)
            for kind in kinds:
                gateway = self._gateway(kind, name)
                yield gateway
                if kind in GATEWAYS:
                    yield from self._listeners(gateway)
        for (kind, name), entry in evidence.entries.items():
            if kind in {route.name for route in ROUTES.values()} or "Parents" in entry:
                yield self._route(kind, name, entry)

    # Gateways

    def _without_entry(self, name: str) -> DeclaredObject:
        kind = next(proxy.kind for proxy in self._evidence.proxies_of(name) if proxy.kind)
        text = f"the gateway {name} is registered, but there is no {kind} {name!r}, so it serves nothing"
        remedy = f"write the entry with lictor config write, or stop the gateway {name}"
        return DeclaredObject(kind, name, failing("missing-entry", text, remedy, service=name))

    def _mesh_gateway(self, name: str) -> DeclaredObject:
        gateway = self._gateway(KIND_MESH_GATEWAY, name)
        if gateway.finding.state != WORKING:
            return gateway
        findings = relay_findings(name, self._evidence.proxies_of(name))
        return replace(
            gateway, finding=min(findings, key=lambda item: item.state == WORKING, default=gateway.finding)
        )

    def _gateway(self, kind: str, name: str) -> DeclaredObject:
        evidence = self._evidence
        endpoints = evidence.mesh_endpoints.get(name, ())
        statuses = []
        for row in evidence.instances.get(name, ()):
            instance = instance_status(row, endpoints)
            has_proxy = any(
                (endpoint.node.node, proxied_id(endpoint)) == (instance.node, instance.id) for endpoint in endpoints
            )
            # A gateway is itself a proxy, so a missing sidecar is not a problem.
            statuses.append(instance if has_proxy else msgspec.structs.replace(instance, sidecar=""))
        instances = [{"ID": item.id, "Node": item.node, "Healthy": not _is_down(item)} for item in statuses]
        return DeclaredObject(kind, name, _instances_finding(name, statuses), details={"Instances": instances})

    # Listeners

    def _listeners(self, gateway: DeclaredObject) -> Iterator[DeclaredObject]:
        entries: Entries = self._evidence.entries
        if gateway.kind == INGRESS:
            services = self._evidence.mesh_services
            gateway_entries = translate_ingress(
                gateway.name, entries[INGRESS, gateway.name], self._evidence.lookup, lambda: services
            )
        else:
            gateway_entries = dict(entries)
        routes = AttachedRoutes(gateway.name, listing_of(gateway_entries))
        listeners = msgspec.convert(gateway_entries[API_GATEWAY.name, gateway.name], GatewayEntry).listeners
        uses_acme = any(
            ref.kind == ACME_CERTIFICATE.name for item in listeners if item.tls for ref in item.tls.certificates
        )
        for listener in listeners:
            hosts_by_route = {
                (ROUTES[listener.protocol].name, name): hosts
                for name, route in routes.for_listener(listener)
                if (hosts := common_hosts(listener.hostname, getattr(route, "hostnames", ())))
            }
            item = self._listener(gateway, listener)
            subject = f"listener {item.name} of the gateway {gateway.name}"
            if gateway.kind == INGRESS:  # its routes are not entries, so their problems are reported on the listener
                backends = list(
                    dict.fromkeys(
                        name for key in hosts_by_route for name in services_of(key[0], gateway_entries[key])
                    )
                )
                denials = (self._access.denial(gateway.name, name, subject) for name in backends)
                finding = next(filter(None, denials), item.finding) if item.finding.state == WORKING else item.finding
                yield replace(item, finding=finding, needs=tuple(object_id(SERVICE, name) for name in backends))
                continue
            self._attach(gateway.name, item, hosts_by_route)
            serves_challenges = uses_acme and listener.tls is None
            if not hosts_by_route and not serves_challenges and item.finding.state == WORKING:
                remedy = f"write a route with the parent {gateway.name}; see docs/tasks/ingress.md"
                if listener.hostname:
                    remedy = f"check that its Hostname, {listener.hostname}, matches those of its routes, or {remedy}"
                finding = failing(
                    "route", f"{subject} has no route", remedy, self._level_without_route(item), service=gateway.name
                )
                item = replace(item, finding=finding)
            yield item

    def _level_without_route(self, listener: DeclaredObject) -> int:
        """Return the severity of a listener without routes, which depends on whether it has clients."""
        reports = filter(None, (proxy.observations for proxy in self._evidence.proxies_of(listener.owner)))
        failures = (failure for report in reports for failure in report.failures if failure.origin != HANDSHAKE)
        return STOPPED if any(failure.listener == listener.name for failure in failures) else INFO

    def _listener(self, gateway: DeclaredObject, listener: Listener) -> DeclaredObject:
        name = listener_label(listener)
        refs = listener.tls.certificates if listener.tls is not None else ()
        certificates = [object_id(ref.kind, ref.name) for ref in refs if ref.kind != INGRESS]
        policies = (item.jwt for item in (listener.default, listener.override) if item is not None)
        needs = (*certificates, *(object_id(*key) for key in providers_of(*policies)))
        details = {
            "Port": listener.port,
            "Protocol": listener.protocol,
            "Hostname": listener.hostname,
            "TLS": bool(refs),
            "Certificates": certificates,
        }
        if gateway.finding.state != WORKING:
            finding = replace(gateway.finding, level=None, because=gateway.id)
        else:
            finding = next(self._listener_errors(gateway, name, listener.port), Finding())
        return DeclaredObject(LISTENER, name, finding, (gateway.id,), needs, details, gateway.name)

    def _listener_errors(self, gateway: DeclaredObject, name: str, port: int) -> Iterator[Finding]:
        evidence = self._evidence
        ready_proxies = [item for item in evidence.proxies_of(gateway.name) if item.ready]
        for proxy in ready_proxies:
            subject, location = (
                f"listener {name} of the gateway {proxy.display_name}",
                {"service": gateway.name, "node": proxy.node},
            )
            if proxy.observations is not None and (error := proxy.observations.unbound.get(name)):
                remedy = f"free port {port} on {proxy.node}, or change the listener's Port"
                yield failing("port", f"{subject} is not listening: {error}", remedy, STOPPED, **location)
            for item in proxy.dependencies.upstreams if proxy.dependencies is not None else ():
                if item.name == name and item.error:
                    remedy = (
                        f"correct the entries that the error mentions: {read_command(gateway.kind, gateway.name)}"
                    )
                    if item.error.endswith(UPGRADE):
                        remedy = f"{UPGRADE} on {proxy.node}: docs/tasks/rolling-upgrade.md"
                    yield failing(
                        "route", f"{subject} has no usable routes: {item.error}", remedy, STOPPED, **location
                    )
            probe = evidence.listener_probes.get((proxy.node, proxy.instance, name))
            if probe is not None and probe.cause:
                text = f"{subject} accepts no connections at {probe.address}: {probe.text}"
                yield failing(
                    "port", text, f"check the firewall for port {port} on {proxy.node}", STOPPED, **location
                )
        if ready_proxies and all(proxy.connected is False for proxy in ready_proxies):
            first = ready_proxies[0]
            text = f"listener {name} of the gateway {first.display_name} cannot be verified: {NOT_CONNECTED}"
            yield unknown(text, f"check that the gateway is running on {first.node}", node=first.node)
        for node in sorted({item.node.node for item in evidence.instances.get(gateway.name, ())}):
            if node in evidence.mesh.traffic["Silent"] and not ready_proxies:
                text = f"listener {name} of the gateway {gateway.name} cannot be verified: {node} is not reporting"
                yield unknown(text, f"check the agent's log on {node}", node=node)

    def _attach(
        self, gateway: str, listener: DeclaredObject, attached: Mapping[tuple[str, str], Sequence[str]]
    ) -> None:
        ids = listener.details["Certificates"]
        names = covered_hosts(ids, self._certificates)
        for key, hosts in attached.items():
            route = self._attached.setdefault(key, _Attachments())
            route.listeners.append(listener.id)
            route.gateways[gateway] = None
            if names is not None and (missing := [host for host in hosts if not certificate_covers(names, host)]):
                text = (
                    f"{key[0]} {key[1]} serves {join_names(missing)}, but no certificate of listener {listener.name} "
                    f"of the gateway {gateway} covers that name: the certificate "
                    f"{join_names(self._certificates[id].name for id in ids)} is for "
                    f"{join_names(sorted(names) or ['no host'])}"
                )
                remedy = f"add a certificate for {missing[0]} to the listener, or correct the route's Hostnames"
                level = STOPPED if len(missing) == len(hosts) else DEGRADED
                route.uncovered = failing("certificate", text, remedy, level, service=gateway)

    # Routes

    def _route(self, kind: str, name: str, entry: Mapping[str, Any]) -> DeclaredObject:
        attachments = self._attached.get((kind, name), _Attachments())
        denials = (
            self._access.denial(gateway, service, f"{kind} {name}")
            for gateway in attachments.gateways
            for service in services_of(kind, entry)
        )
        finding = (
            self._unbound(kind, name, attachments) or attachments.uncovered or next(filter(None, denials), Finding())
        )
        details = {"Hostnames": list(entry.get("Hostnames") or ())}
        return DeclaredObject(kind, name, finding, tuple(attachments.listeners), needs_of(kind, entry), details)

    def _unbound(self, kind: str, name: str, attached: _Attachments) -> Finding | None:
        """Return a finding if a route is not attached to one of its parents, or to any listener."""
        evidence = self._evidence
        conditions = status(kind, name, evidence.entries)["Conditions"] if kind in KINDS_WITH_STATUS else ()
        remedy = f"correct the route: {read_command(kind, name)}"
        for condition in conditions:
            if condition["Type"] == "Bound" and condition["Status"] == "False":
                parent = condition["Resource"].get("Name", "")
                if condition["Reason"] == "GatewayNotFound":
                    remedy = suggestion(parent, evidence.names_of([API_GATEWAY.name])) + remedy
                text = f"{kind} {name} is not attached to the gateway {parent}: {condition['Message']}"
                return failing("route", text, remedy, DEGRADED if attached.listeners else STOPPED)
        if not attached.listeners:
            return failing("route", f"{kind} {name} is attached to no listener", remedy, INFO)
        return None


def listener_label(listener: Listener) -> str:
    """Return the name by which a gateway's process knows a listener."""
    return listener.name or f"port {listener.port}"


def _is_down(instance: InstanceStatus) -> bool:
    return bool(instance.agent or instance.sidecar or instance.failing)


def _instances_finding(name: str, statuses: Sequence[InstanceStatus]) -> Finding:
    """Return a finding that reports how many of a gateway's instances are running."""
    if not statuses:
        text = f"the gateway {name} is not running: no instance of it is registered"
        return failing("not-registered", text, f"on its host: lictor gateway {shlex.quote(name)}", service=name)
    down = sorted(filter(_is_down, statuses), key=lambda item: (bool(item.agent), item.node, item.id))
    if not down:
        return Finding(text=f"{len(statuses)} of {len(statuses)} instances are running")
    first = down[0]
    reason = next(blockers(first, name), None) or health_problem(first, name)
    assert reason is not None  # it is down
    is_total = len(down) == len(statuses)
    if first.agent or first.acl_token:  # `find_problems` already reports these
        return unknown(reason.text, reason.remedy, None) if is_total else Finding(text=reason.text)
    cause = f"{first.display_name}: {first.sidecar}" if first.sidecar else reason.text
    if is_total:
        return failing(
            reason.cause, f"the gateway {name} is down: {cause}", reason.remedy, service=name, node=first.node
        )
    text = f"{len(down)} of {len(statuses)} instances of the gateway {name} are down: {cause}"
    return Finding(WORKING, text, reason.cause, reason.remedy, DEGRADED, name, node=first.node)
