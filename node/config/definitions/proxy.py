"""The ``Proxy`` part of a service definition: the catalog's fields, and those that only the agent uses."""

import msgspec

from raftstate.model.proxy.caller_address import CALLER_ADDRESS_KEY, caller_address_problem
from raftstate.model.proxy.envoy_keys import ignored_key_warnings
from raftstate.model.proxy.expose import Expose
from raftstate.model.proxy.settings import DECLARED, settings_of
from raftstate.model.proxy.transparent import MODES
from raftstate.model.rows.catalog import ServiceProxy, TransparentProxy, Upstream, with_distinct_labels
from raftstate.model.rows.mesh_gateway import GATEWAY_MODES, MeshGatewayConfig, RegisteredModes
from raftstate.model.values.clusters import cluster_name_problem
from raftstate.model.values.input_warnings import warn, warn_if_lenient
from raftstate.model.wire import from_fields_of


class UpstreamDefinition(Upstream, frozen=True):
    """An upstream as registered."""

    mesh_gateway: MeshGatewayConfig = MeshGatewayConfig()


class ProxyDefinition(ServiceProxy, frozen=True):
    """A sidecar's service, upstreams and exposed paths."""

    upstreams: tuple[UpstreamDefinition, ...] = ()
    expose: Expose = Expose()
    mesh_gateway: MeshGatewayConfig = MeshGatewayConfig()

    def to_row(self, datacenter: str = "") -> ServiceProxy:
        """Return the fields that are stored in the catalog. An upstream's datacenter is omitted if it is local."""
        upstreams = (
            item if item.cluster(datacenter) else msgspec.structs.replace(item, datacenter="")
            for item in with_distinct_labels([from_fields_of(Upstream, item) for item in self.upstreams])
        )
        transparent = self.transparent if self.transparent != TransparentProxy() else msgspec.UNSET
        return from_fields_of(ServiceProxy, self, upstreams=tuple(upstreams), transparent_proxy=transparent)

    def gateway_modes(self) -> RegisteredModes:
        """Return the mesh gateway modes of the proxy and its upstreams."""
        pairs = zip(with_distinct_labels(self.upstreams), self.upstreams, strict=True)
        return RegisteredModes(self.mesh_gateway.mode, {row.label: item.mesh_gateway.mode for row, item in pairs})

    def with_gateway_modes(self, modes: RegisteredModes) -> ProxyDefinition:
        """Return a copy whose unset mesh gateway modes are taken from ``modes``."""

        def completed(setting: MeshGatewayConfig, mode: str) -> MeshGatewayConfig:
            return MeshGatewayConfig(setting.mode or mode)

        upstreams = tuple(
            msgspec.structs.replace(
                item, mesh_gateway=completed(item.mesh_gateway, modes.upstreams.get(row.label, ""))
            )
            for row, item in zip(with_distinct_labels(self.upstreams), self.upstreams, strict=True)
        )
        return msgspec.structs.replace(
            self, upstreams=upstreams, mesh_gateway=completed(self.mesh_gateway, modes.proxy)
        )

    def problem(self) -> str:
        """Validate the mode, upstreams (with Consul's messages) and exposed paths. Return the error, or ``""``."""
        if self.mode not in ("", *MODES):
            return f"Proxy.Mode {self.mode[:80]!r} is not one of {', '.join(MODES)}"
        if problem := self.transparent.problem():
            return f"Proxy.TransparentProxy: {problem}"
        if problem := caller_address_problem(settings_of(self.config).get(CALLER_ADDRESS_KEY)):
            return f"Proxy.Config.{CALLER_ADDRESS_KEY}: {problem}"
        self._warn_of_envoy_keys()
        modes = (self.mesh_gateway.mode, *(upstream.mesh_gateway.mode for upstream in self.upstreams))
        if invalid := next((mode for mode in modes if mode not in ("", *GATEWAY_MODES)), ""):
            problem = f"MeshGateway.Mode {invalid[:80]!r} must be none, local or remote"
            if not warn_if_lenient(f"{problem}. It is ignored"):
                return problem
        if problem := self._upstream_problem() or self.ports_problem():
            return problem
        problem = self.expose.problem()
        return f"Proxy.Expose: {problem}" if problem else ""

    def _warn_of_envoy_keys(self) -> None:
        for text in ignored_key_warnings(self.config, ((item.label, item.config) for item in self.upstreams)):
            warn(f"Proxy: {text}")
        if problem := DECLARED["envoy_metric_names"].problem(settings_of(self.config).get("envoy_metric_names")):
            warn(f"Proxy: Config.envoy_metric_names has no effect: it {problem}")

    def _upstream_problem(self) -> str:
        bind_addresses = set()
        for upstream in self.upstreams:
            if not upstream.destination_name and not upstream.destination_port:
                return "upstream destination name cannot be empty"
            if problem := _cluster_problem(upstream):
                return f"upstream {upstream.label[:80]!r}: {problem}"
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
        ports = {upstream.label: upstream.local_bind_port for upstream in with_distinct_labels(other.upstreams)}
        upstreams = tuple(
            msgspec.structs.replace(item, local_bind_port=item.local_bind_port or ports.get(row.label, 0))
            for row, item in zip(with_distinct_labels(self.upstreams), self.upstreams, strict=True)
        )
        return self if upstreams == self.upstreams else msgspec.structs.replace(self, upstreams=upstreams)


def _cluster_problem(upstream: Upstream) -> str:
    if upstream.destination_peer and upstream.datacenter:
        return "DestinationPeer cannot be combined with Datacenter"
    if problem := cluster_name_problem(upstream.destination_peer):
        return f"DestinationPeer {problem}"
    if problem := cluster_name_problem(upstream.datacenter):
        return f"Datacenter {problem}"
    return (
        "DestinationPeer requires DestinationName"
        if upstream.destination_peer and not upstream.destination_name
        else ""
    )
