"""The ingress gateway role.

client -> port (PROXY protocol, SNI) -> listener (connection limits, TLS) -> upstream (filters, router) -> cluster
"""

import time
from collections.abc import Iterator
from typing import override

from proxy.config import configuration as sections
from proxy.config.listeners import ipv6_socket_name
from proxy.listeners.ingress import IngressListener
from proxy.listeners.ingress_port import IngressPort
from proxy.listeners.port_history import PortHistory
from proxy.roles.context import ProxyContext
from proxy.roles.report import ProxyReport
from proxy.roles.role import Role
from proxy.telemetry.metrics import Labels
from raftstate.model.proxy.observations import ProxyObservations
from raftstate.model.proxy.request_tests import MirrorCounts
from raftstate.model.proxy.route_traffic import NO_ROUTE, RouteCounts


class IngressGatewayRole(Role):
    """Routes clients from outside the mesh to services in it."""

    def __init__(self, context: ProxyContext) -> None:
        self._context = context
        self.listeners: dict[str, IngressListener] = {}
        self._ports: dict[int, IngressPort] = {}
        self._removed: list[IngressListener] = []
        """Removed listeners that may still have clients."""
        self._history = PortHistory()
        context.metrics.gauges["lictor_public_certificate_expiry_seconds"] = self._certificate_expiries
        context.metrics.gauges["lictor_public_certificate_lifetime_seconds"] = self._certificate_lifetimes

    @override
    def apply(self, changed: set[str]) -> None:
        if sections.UPSTREAMS in changed:
            self._update_listeners()
        if changed & {sections.SELF, sections.JWT, sections.LIMITS, sections.TESTS, sections.UPSTREAMS}:
            upstreams = self._context.upstreams
            config = self._context.config
            if self.listeners:
                upstreams.ingress_mirrors.configure(config.tests, config.listeners.mirror_targets)
            else:
                upstreams.ingress_mirrors.configure(())
            for name in self.listeners:
                upstreams.ingress(name).configure_http()

    def _update_listeners(self) -> None:
        context = self._context
        listeners_before, self.listeners = self.listeners, {}
        ports_before, self._ports = self._ports, {}
        for port_number, specs in context.config.listeners.ingress_by_port().items():
            if (bound_port := context.ports.by_name.get(specs[0].name)) is None:
                continue
            for spec in specs:
                existing = listeners_before.pop(spec.name, None)
                self.listeners[spec.name] = existing if existing is not None else self._new_listener(spec.name)
                self.listeners[spec.name].update(spec)
            members = [(spec, self.listeners[spec.name]) for spec in specs]
            totals = [listener.upstream.calls_total for _, listener in members]
            telemetries = [listener.upstream.router.telemetry for _, listener in members]
            port_traffic = [item.changes.traffic for item in telemetries if item.changes is not None]
            for telemetry in telemetries:
                telemetry.set_port_totals(totals)
                telemetry.port_traffic = port_traffic
            if (port := ports_before.pop(port_number, None)) is None:
                port = IngressPort(context.poller, members)
            else:
                port.update(members)
            ipv6_port = context.ports.by_name.get(ipv6_socket_name(specs[0].name))
            port.listen_on([bound_port] if ipv6_port is None else [bound_port, ipv6_port])
            self._ports[port_number] = port
        self._removed += listeners_before.values()
        for port in ports_before.values():
            port.close()
        now = time.monotonic()
        self._history.update({spec.name: spec.port for spec in context.config.listeners.ingress}, now)
        self._watch_new_ports(now)

    def _watch_new_ports(self, now: float) -> None:
        """After a listener's port has changed, record whether clients have started to use the new port."""
        unused_new_ports = self._history.unused_new_ports(now)
        for spec in self._context.config.listeners.ingress:
            if (listener := self.listeners.get(spec.name)) is not None:
                listener.upstream.track_new_connections(spec.port in unused_new_ports)
                if listener.upstream.has_new_client():
                    self._history.record_client(spec.port)

    def _new_listener(self, name: str) -> IngressListener:
        context = self._context
        upstream = context.upstreams.ingress(name)
        return IngressListener(upstream, context.poller, context.metrics, context.options.ticket_secret)

    def _all(self) -> list[IngressListener]:
        return [*self.listeners.values(), *self._removed]

    @property
    def has_handshakes(self) -> bool:
        """Whether a connection has been accepted, but does not count as a call yet."""
        at_ports = any(port.has_handshakes for port in self._ports.values())
        return at_ports or any(listener.has_handshakes for listener in self._all())

    @override
    def tick(self, now: float, *, sweep: bool) -> None:
        self._context.options.ticket_secret.advance(time.time())
        for port in self._ports.values():
            port.tick(time.monotonic())
        for listener in self._all():
            listener.tick()
        for name, listener in self.listeners.items():
            self._history.record_traffic(name, listener.upstream.traffic_total(), time.monotonic())
        self._watch_new_ports(time.monotonic())
        if sweep:
            self._removed = [listener for listener in self._removed if listener.busy]

    @override
    def report(self) -> ProxyReport:
        errors = filter(None, (listener.certificate_error for listener in self.listeners.values()))
        certificate_sets = filter(None, (listener.certificates for listener in self.listeners.values()))
        observations = ProxyObservations(
            files=tuple(file for item in certificate_sets for file in item.files()),
            closed_ports=self._history.closed_ports(time.monotonic()),
        )
        return ProxyReport(error="; ".join(errors), mirrored=self.mirrored(), observations=observations)

    def route_counts(self) -> Iterator[RouteCounts]:
        """Yield the request counts of each route, and the connection counts of each TCP listener."""
        for name in self.listeners:
            router = self._context.upstreams.ingress(name).router
            if router.protocol == "tcp":
                yield RouteCounts(name, NO_ROUTE, router.telemetry.stats.total, router.telemetry.failed_connections)
            elif router.routing is not None:
                yield from (counters.counts(name, route) for route, counters in router.routing.counters.items())

    @override
    def mirrored(self) -> tuple[MirrorCounts, ...]:
        return self._context.upstreams.ingress_mirrors.counts()

    def _certificate_expiries(self) -> Iterator[tuple[Labels, float]]:
        for name, listener in self.listeners.items():
            if listener.certificates is not None:
                for host, expires_s in listener.certificates.expiries:
                    yield (("listener", name), ("host", host)), expires_s

    def _certificate_lifetimes(self) -> Iterator[tuple[Labels, float]]:
        for name, listener in self.listeners.items():
            if listener.certificates is not None:
                for host, lifetime_s in listener.certificates.lifetimes:
                    yield (("listener", name), ("host", host)), lifetime_s

    @override
    async def close(self) -> None:
        for port in self._ports.values():
            port.close()
        for listener in self._all():
            listener.close()
