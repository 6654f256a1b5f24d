"""The terminating gateway role (egress).

A call arrives at the mesh listener and names an external service. It passes that service's intentions and filters,
and is then forwarded to its external cluster.
"""

import ipaddress
from collections.abc import Iterable, Iterator
from functools import partial
from operator import attrgetter
from typing import override

import msgspec

from proxy.admission.calls import InboundCalls
from proxy.admission.in_flight import report_calls
from proxy.admission.traffic import InboundTraffic
from proxy.authz.wildcard_hosts import WildcardHosts
from proxy.clusters.external.connector import ExternalConnector
from proxy.clusters.external.status import ExternalStatus
from proxy.clusters.external.tunnel import EgressNetwork
from proxy.config import configuration as sections
from proxy.config.configuration import Configuration
from proxy.config.external import ExternalServiceConfiguration
from proxy.limits.rate_limiter import RequestLimiter
from proxy.roles.context import ProxyContext
from proxy.roles.report import ProxyReport
from proxy.roles.role import Role
from raftstate.model.proxy.external import ExternalEndpoint, ExternalService, ExternalState, by_name
from raftstate.model.proxy.request_tests import MirrorCounts, merged_mirror_counts
from raftstate.model.proxy.sidecar import Key
from raftstate.model.rows.ports import port_reference
from raftstate.model.values.address import is_ip
from raftstate.model.values.identity import Identity
from raftstate.model.values.internal_address import Ip
from raftstate.model.values.keyed_changes import changed_items

_GATEWAY_SECTIONS = {
    sections.SELF,
    sections.TLS,
    sections.POLICY,
    sections.REVOCATIONS,
    sections.REGISTERED,
    sections.JWT,
}
"""Sections of the gateway's own configuration that affect every external service."""


class _ExternalService:
    """The admission control and the connector of one port of an external service."""

    def __init__(
        self,
        context: ProxyContext,
        spec: ExternalService,
        network: EgressNetwork,
        traffic: InboundTraffic | None = None,
    ) -> None:
        """``traffic``: the counters of the default port, which the other ports share."""
        self.spec = spec
        self.connector = ExternalConnector(spec.name, context.poller, context.tasks, network.host)
        self.config = ExternalServiceConfiguration()
        self.calls = context.new_admission(self.config, self.connector, traffic)
        self.other_ports: dict[str, _ExternalService] = {}
        """For the default port: the others, by name."""

    def configure(self, gateway: Configuration) -> None:
        """Apply the current configuration to all ports. They share the rate limits."""
        self.calls.apply(self.config.update_from(gateway, self.spec))
        for port in self.other_ports.values():
            changed = port.config.update_from(gateway, port.spec)
            port.config.limiter = self.config.limiter
            port.calls.apply(changed)


class TerminatingGatewayRole(Role):
    """Forwards calls from the mesh to external services."""

    def __init__(self, context: ProxyContext, inbound: InboundCalls) -> None:
        """``inbound`` is the mesh listener's admission control. It dispatches each call to its external service."""
        self._context, self._inbound = context, inbound
        self._services: dict[str, _ExternalService] = {}
        self._specs: dict[str, ExternalService] = {}
        self._mirroring: dict[str, _ExternalService] = {}
        """The services that may have mirrored requests, because they have had a ``request-tests`` entry."""
        self._limiters: dict[str, RequestLimiter] = {}
        self._states: dict[str, ExternalState] = {}
        self._config_errors: dict[str, str] = {}
        self._removed: list[_ExternalService] = []
        """Removed services whose calls are still ending."""
        self._wildcard_hosts: WildcardHosts | None = None
        """Built when a call to a wildcard first needs it."""
        self._hosts: tuple[str, ...] = ()
        self._mesh_addresses: frozenset[Ip] = frozenset()
        self._network = EgressNetwork(context.tasks, lambda: self._mesh_addresses, context.options.forward_proxy)

    @override
    def apply(self, changed: set[str]) -> None:
        gateway = self._context.config
        if gateway.hosts is not self._hosts:
            self._hosts = gateway.hosts
            self._mesh_addresses = frozenset(ipaddress.ip_address(host) for host in gateway.hosts if is_ip(host))
        if sections.EXTERNAL_SERVICES in changed:
            self._update_services(gateway.external or ())
        if changed & _GATEWAY_SECTIONS:
            for service in self._services.values():
                service.configure(gateway)
        if changed & {sections.EXTERNAL_SERVICES, sections.POLICY}:
            self._wildcard_hosts = None
            for service in self._services_with("connector.endpoints.has_wildcards"):
                service.calls.recheck_hosts(service.connector.host_denial)

    def _host_denial(self, service: _ExternalService, caller: Identity, host: Key) -> str:
        """Return why a caller may not reach a host through a service's wildcard; empty if it may."""
        if not service.connector.endpoints.has_wildcards:
            return ""
        if self._wildcard_hosts is None:
            default_allow = bool(self._context.config.default_allow)
            self._wildcard_hosts = WildcardHosts(self._specs.values(), default_allow=default_allow)
        endpoint = ExternalEndpoint(host.address, host.port)
        if owner := self._wildcard_hosts.denying_owner(service.spec.name, caller, endpoint):
            return f"{host.address} is the Destination of {owner}, whose intentions do not allow {caller.name}"
        return ""

    def _update_services(self, specs: tuple[ExternalService, ...]) -> None:
        """Add, change and remove services."""
        before, self._specs = self._specs, by_name(specs)
        changes = changed_items(before, self._specs)
        # Remove services first, because a new name may differ from a removed one only in case.
        for name in [name for name, spec in changes.items() if spec is None]:
            self._remove(name)
        for name, spec in changes.items():
            if spec is None:
                continue
            service = self._services.get(name) or self._add(spec)
            self._update_ports(service, spec)
            service.spec = spec
            service.configure(self._context.config)
            service.connector.update(spec)
            if (limiter := service.config.limiter) is not None:
                self._limiters[name] = limiter
            else:
                self._limiters.pop(name, None)
            if spec.tests:
                self._mirroring[name] = service

    def _update_ports(self, service: _ExternalService, spec: ExternalService) -> None:
        """Add, change and remove a service's other ports. The default port's handler dispatches calls to them."""
        former_default = service.spec.port_name
        if former_default and spec.port_name and former_default != spec.port_name:
            service.calls.terminate_all(f"{former_default} is no longer the default port")
        before = service.other_ports
        service.other_ports = {}
        for port_spec in map(spec.at_port, spec.other_ports):
            port = before.pop(port_spec.port_name, None)
            if port is None:
                port = _ExternalService(self._context, port_spec, self._network, service.calls.service.traffic)
                port.calls.draining = self._inbound.draining
            port.spec = port_spec
            port.connector.update(port_spec)
            service.other_ports[port_spec.port_name] = port
        for name, port in before.items():
            port.calls.terminate_all(f"the port {name} was removed")
            self._removed.append(port)
        ports = {spec.port_name: service, **service.other_ports} if spec.port_name else {}
        handlers = {port_reference(spec.name, name).lower(): port.calls for name, port in ports.items()}
        for reference in service.calls.ports:
            self._inbound.external_services.pop(reference, None)
        service.calls.ports = handlers
        self._inbound.external_services.update(dict.fromkeys(handlers, service.calls))

    def _add(self, spec: ExternalService) -> _ExternalService:
        service = _ExternalService(self._context, spec, self._network)
        self._services[spec.name] = service
        connector = service.connector
        connector.host_denial = partial(self._host_denial, service)
        service.calls.draining = self._inbound.draining
        self._inbound.external_services[spec.name.lower()] = service.calls
        connector.status.on_change = partial(self._record, spec.name, connector.status)
        connector.status.on_change()
        return service

    def _record(self, name: str, status: ExternalStatus) -> None:
        """Cache a service's status, so that a report need not visit every service."""
        self._states[name] = status.state
        if status.config_error:
            self._config_errors[name] = status.config_error
        else:
            self._config_errors.pop(name, None)

    def _remove(self, name: str) -> None:
        service = self._services.pop(name)
        service.connector.status.on_change = lambda: None
        for index in (self._mirroring, self._limiters, self._states, self._config_errors):
            index.pop(name, None)
        for reference in (name.lower(), *service.calls.ports):
            self._inbound.external_services.pop(reference, None)
        for port in (service, *service.other_ports.values()):
            port.calls.apply(port.config.set_registered(False))
            self._removed.append(port)

    @override
    def tick(self, now: float, *, sweep: bool) -> None:
        self._network.tick(now)
        # Only services that were called or use TLS have DNS records to refresh, files to reload or a probe to run.
        for service in {
            *self._services_with("calls.was_called"),
            *self._services_with("spec.tls"),
            *self._other_ports(),
        }:
            service.connector.tick(now)
        for service in self._removed:
            if not service.calls.live.all:
                service.calls.close_pools()
        self._removed = [service for service in self._removed if service.calls.live.all]

    def _services_with(self, attribute: str) -> Iterator[_ExternalService]:
        """Yield the services for which an attribute is true. The filter runs in C, for speed."""
        return filter(attrgetter(attribute), self._services.values())

    def _other_ports(self) -> list[_ExternalService]:
        return [port for service in self._services_with("other_ports") for port in service.other_ports.values()]

    @override
    def inbound_handlers(self) -> Iterable[InboundCalls]:
        return list(map(attrgetter("calls"), (*self._services.values(), *self._other_ports(), *self._removed)))

    def limiters(self) -> Iterator[RequestLimiter]:
        """Yield the rate limiter of each service that has one."""
        return iter(self._limiters.values())

    @override
    def mirrored(self) -> tuple[MirrorCounts, ...]:
        return merged_mirror_counts(
            counts for service in self._mirroring.values() for counts in service.calls.service.mirrored()
        )

    def status(self) -> ProxyReport:
        """Return the report without the counts of calls."""
        return ProxyReport(
            error="; ".join(f"{name}: {error}" for name, error in sorted(self._config_errors.items())),
            mirrored=self.mirrored(),
            external=tuple(self._states.values()),
        )

    @override
    def report(self) -> ProxyReport:
        traffic = tuple(
            msgspec.structs.replace(counts, destination=service.spec.name)
            for service in self._services_with("calls.was_called")
            for counts in report_calls(service.calls)
        )
        return msgspec.structs.replace(self.status(), traffic=traffic)
