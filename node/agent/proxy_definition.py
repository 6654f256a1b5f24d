"""The ``Proxy`` part of a service definition: the catalog's fields, and those that only the agent uses."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from raftstate.model.catalog import ServiceProxy, Upstream
from raftstate.model.expose import Expose
from raftstate.model.input_warnings import warn_if_lenient
from raftstate.model.wire import from_fields_of


class UpstreamDefinition(Upstream, frozen=True):
    """An upstream as registered."""

    datacenter: str = ""
    """Must be empty or the agent's own datacenter."""


class ProxyDefinition(ServiceProxy, frozen=True):
    """A sidecar's service, upstreams and exposed paths."""

    upstreams: tuple[UpstreamDefinition, ...] = ()
    expose: Expose = Expose()

    def to_row(self) -> ServiceProxy:
        """Return the fields that are stored in the catalog."""
        return from_fields_of(
            ServiceProxy, self, upstreams=tuple(from_fields_of(Upstream, upstream) for upstream in self.upstreams)
        )

    def problem(self) -> str:
        """Validate the mode, upstreams (with Consul's messages) and exposed paths. Return the error, or ``""``."""
        if self.mode not in ("", "direct"):
            return (
                f"Proxy.Mode {self.mode[:80]!r} is not supported: Lictor has no transparent proxy; list the upstreams"
            )
        if problem := self._upstream_problem():
            return problem
        problem = self.expose.problem()
        return f"Proxy.Expose: {problem}" if problem else ""

    def _upstream_problem(self) -> str:
        bind_addresses = set()
        for upstream in self.upstreams:
            if not upstream.destination_name and not upstream.destination_port:
                return "upstream destination name cannot be empty"
            if upstream.destination_type.lower() not in ("", "service"):
                problem = (
                    f"upstream {upstream.destination_name!r}: "
                    f"DestinationType {upstream.destination_type[:80]!r} is not "
                    "supported: name a service, and use its service-resolver for redirects and failover"
                )
                if not warn_if_lenient(f"{problem}. The name is used as a service name"):
                    return problem
            if not upstream.local_bind_port:
                continue  # the sidecar chooses the port
            address = f"{upstream.bind_address}:{upstream.local_bind_port}"
            if address in bind_addresses:
                return (
                    "upstreams cannot contain duplicates by local bind address and port; "
                    f'"{address}" is specified twice'
                )
            bind_addresses.add(address)
        return ""

    def with_ports_of(self, other: ProxyDefinition) -> ProxyDefinition:
        """Return a copy in which unset upstream ports are filled in with the ports that ``other`` has."""
        ports = {upstream.label: upstream.local_bind_port for upstream in other.upstreams}
        return self.with_ports(ports)

    def with_ports(self, ports: Mapping[str, int]) -> ProxyDefinition:
        """Return a copy with unset upstream ports taken from ``ports``, by upstream label."""
        upstreams = tuple(
            upstream
            if upstream.local_bind_port
            else msgspec.structs.replace(upstream, local_bind_port=ports.get(upstream.label, 0))
            for upstream in self.upstreams
        )
        return self if upstreams == self.upstreams else msgspec.structs.replace(self, upstreams=upstreams)

    def foreign_datacenter(self, local: str) -> str:
        """Return the first upstream datacenter that differs from ``local``, or an empty string."""
        datacenters = (upstream.datacenter for upstream in self.upstreams)
        return next((name for name in datacenters if name.lower() not in ("", "default", local.lower())), "")
