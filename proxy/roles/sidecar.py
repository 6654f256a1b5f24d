"""The sidecar role.

Outbound: app -> local listener -> upstream (filters, router) -> mesh cluster
Inbound:  mesh listener -> admission (intentions, filters) -> app
"""

import time
from collections.abc import Iterable
from typing import override

from proxy.admission.calls import InboundCalls
from proxy.admission.in_flight import report_calls
from proxy.clusters.local_app import LocalAppCluster
from proxy.config import configuration as sections
from proxy.listeners.exposed import ExposedPaths
from proxy.listeners.local import LocalListener
from proxy.listeners.plaintext import PlaintextListener
from proxy.listeners.port_history import PortHistory
from proxy.roles.context import ProxyContext
from proxy.roles.named_ports import NamedPorts
from proxy.roles.report import ProxyReport
from proxy.roles.role import Role
from raftstate.model.proxy.observations import ProxyObservations
from raftstate.model.proxy.request_tests import MirrorCounts


class SidecarRole(Role):
    """Connects the local app to the mesh, in both directions."""

    def __init__(self, context: ProxyContext) -> None:
        self._context = context
        self.inbound = context.new_admission(
            context.config,
            LocalAppCluster(context.config, context.poller, context.tasks, namespace=context.namespace),
        )
        self._ports = NamedPorts(context, self.inbound)
        self._exposed = ExposedPaths(
            context.config,
            self.inbound.service,
            context.sockets,
            shared=context.options.shared,
            namespace=context.namespace,
        )
        self.plaintext = PlaintextListener(
            context.config, self.inbound.service, context.sockets, context.metrics, shared=context.options.shared
        )
        self.plaintext.service_at = self._ports.service_at
        self._draining = False
        self._upstream_ports: dict[str, int] = {}
        self._listeners: dict[str, LocalListener] = {}
        self._history = PortHistory(names_are_stable=True)

    def listen(self, name: str) -> None:
        """Pass the connections of the port ``name``, if it is open, to the upstream of that name."""
        context = self._context
        if (port := context.ports.by_name.get(name)) is not None:
            listener = self._listeners[name] = LocalListener(context.upstreams.get(name), context.poller)
            port.assign(listener.accept)

    @override
    def apply(self, changed: set[str]) -> None:
        self.inbound.apply(changed)
        self._ports.apply(changed)
        if sections.UPSTREAMS in changed:
            self._record_traffic()
            self._listeners.clear()
            for spec in self._context.config.listeners.local:
                self.listen(spec.name)
            self._upstream_ports = {
                spec.name: spec.port for spec in self._context.config.listeners.local if spec.port
            }
            self._history.update(self._upstream_ports, time.monotonic())
        if changed & {sections.SELF, sections.JWT} and not self._draining:
            self._exposed.update()
        if changed & {sections.SELF, sections.JWT, sections.REGISTERED, sections.TRANSPARENT}:
            self.plaintext.update()

    @override
    def tick(self, now: float, *, sweep: bool) -> None:
        self._record_traffic()
        self.plaintext.retry()
        if sweep:
            self._exposed.retry()

    def _record_traffic(self) -> None:
        """Record which upstreams' ports the app uses, in case a change closes one."""
        for name, port in self._upstream_ports.items():
            listener = self._listeners.get(name)
            if listener is None:
                continue
            self._history.record_traffic(name, listener.upstream.traffic_total(), time.monotonic())
            if listener.is_used:
                self._history.record_client(port)

    @override
    def report(self) -> ProxyReport:
        service = self.inbound.service
        return ProxyReport(
            traffic=report_calls(self.inbound, self._ports.handlers()),
            error=self._context.config.tls_error or service.config_error,
            plaintext=self.plaintext.report(
                is_redirected=bool(self._context.config.destinations.config.outbound_port)
            ),
            mirrored=self.mirrored(),
            observations=ProxyObservations(
                closed_ports=self._history.closed_ports(time.monotonic()),
                rejected_callers=self.plaintext.rejected_callers(),
            ),
        )

    @override
    def mirrored(self) -> tuple[MirrorCounts, ...]:
        return self.inbound.service.mirrored()

    @override
    def inbound_handlers(self) -> Iterable[InboundCalls]:
        return self.inbound, *self._ports.handlers()

    @override
    def drain(self) -> None:
        self._draining = True
        self._exposed.drain()
        self.plaintext.drain()

    @override
    async def close(self) -> None:
        self._draining = True
        await self._exposed.close()
        await self.plaintext.close()
