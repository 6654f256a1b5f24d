"""The terminating gateway role (egress).

mesh listener -> admission for the external service that the caller names (intentions, filters) -> external cluster
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator

import msgspec

from proxy.admission.calls import InboundCalls
from proxy.clusters.external.connector import ExternalConnector
from proxy.clusters.external.tunnel import EgressNetwork
from proxy.config import configuration as sections
from proxy.config.external import ExternalServiceConfiguration
from proxy.limits.rate_limiter import RequestLimiter
from proxy.roles.context import ProxyContext
from proxy.roles.report import ProxyReport
from proxy.roles.role import Role
from raftstate.model.address import is_ip
from raftstate.model.external import ExternalService
from raftstate.model.internal_address import Ip
from raftstate.model.request_tests import MirrorCounts, merged_mirror_counts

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
    """The admission and the connector of one external service."""

    def __init__(self, context: ProxyContext, spec: ExternalService, connector: ExternalConnector) -> None:
        self.spec = spec
        self.connector = connector
        self.config = ExternalServiceConfiguration()
        self.calls = context.new_admission(self.config, connector)


class TerminatingGatewayRole(Role):
    """Forwards calls from the mesh to external services."""

    def __init__(self, context: ProxyContext, inbound: InboundCalls) -> None:
        """``inbound``: the mesh listener's admission, which passes on the calls that name an external service."""
        self._context, self._inbound = context, inbound
        self._services: dict[str, _ExternalService] = {}
        self._removed: list[_ExternalService] = []
        """Removed services whose calls are still ending."""
        self._hosts: tuple[str, ...] = ()
        self._mesh_addresses: frozenset[Ip] = frozenset()
        self._network = EgressNetwork(context.tasks, lambda: self._mesh_addresses, context.options.forward_proxy)

    def apply(self, changed: set[str]) -> None:
        gateway = self._context.config
        if gateway.hosts is not self._hosts:
            self._hosts = gateway.hosts
            self._mesh_addresses = frozenset(ipaddress.ip_address(host) for host in gateway.hosts if is_ip(host))
        if sections.OUTSIDE in changed:
            self._update_services(gateway.outside or ())
        if changed & _GATEWAY_SECTIONS:
            for service in self._services.values():
                service.calls.follow(service.config.follow(gateway, service.spec))

    def _update_services(self, specs: tuple[ExternalService, ...]) -> None:
        """Add, change and remove services. An unchanged one costs a comparison."""
        for name in self._services.keys() - {spec.name for spec in specs}:
            self._remove(name)
        for spec in specs:
            service = self._services.get(spec.name)
            if service is None:
                service = self._add(spec)
            elif service.spec is spec or service.spec == spec:
                continue
            service.spec = spec
            service.calls.follow(service.config.follow(self._context.config, spec))
            service.connector.update(spec)

    def _add(self, spec: ExternalService) -> _ExternalService:
        context = self._context
        connector = ExternalConnector(spec.name, context.poller, context.tasks, self._network.host)
        service = self._services[spec.name] = _ExternalService(context, spec, connector)
        service.calls.draining = self._inbound.draining
        self._inbound.external_services[spec.name.lower()] = service.calls
        return service

    def _remove(self, name: str) -> None:
        service = self._services.pop(name)
        self._inbound.external_services.pop(name.lower(), None)
        service.calls.follow(service.config.set_registered(False))
        self._removed.append(service)

    def tick(self, now: float, *, sweep: bool) -> None:
        self._network.tick(now)
        for service in self._services.values():
            service.connector.tick(now)
        for service in self._removed:
            if not service.calls.live.all:
                service.calls.close_pools()
        self._removed = [service for service in self._removed if service.calls.live.all]

    def admissions(self) -> Iterable[InboundCalls]:
        return [service.calls for service in (*self._services.values(), *self._removed)]

    def limiters(self) -> Iterator[RequestLimiter]:
        """Yield the rate limiter of each service that has one."""
        return (service.config.limiter for service in self._services.values() if service.config.limiter is not None)

    def mirrored(self) -> tuple[MirrorCounts, ...]:
        return merged_mirror_counts(
            item for service in self._services.values() for item in service.calls.service.mirrored()
        )

    def report(self) -> ProxyReport:
        services = self._services.items()
        return ProxyReport(
            traffic=tuple(
                msgspec.structs.replace(counts, destination=name)
                for name, service in services
                if service.calls.was_called
                for counts in service.calls.service.report()
            ),
            error="; ".join(
                f"{name}: {error}" for name, item in services if (error := item.connector.status.config_error)
            ),
            mirrored=self.mirrored(),
            external=tuple(service.connector.status.state for _, service in services),
        )
