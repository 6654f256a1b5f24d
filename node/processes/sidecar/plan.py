"""A sidecar's resolved settings, and the registration that is derived from them."""

from dataclasses import dataclass, field, replace
from itertools import chain, count
from typing import TYPE_CHECKING, Any

from node.host.free_ports import is_free
from node.processes.sidecar.ports import UPSTREAM, PortChoice
from node.processes.sidecar.public_address import PublicAddress
from node.processes.sidecar.upstreams import UpstreamSpec
from proxy.listeners.sockets import FIRST_UPSTREAM_PORT
from proxy.roles.options import BoundPorts, SidecarOptions
from raftstate.model.proxy.transparent import TRANSPARENT
from raftstate.model.values.address import LOOPBACK

if TYPE_CHECKING:
    from proxy.transparent.settings import NamespaceSettings

FIRST_SELF_UPSTREAM_PORT = 22000
"""First port for upstreams that may resolve to the app itself. It leaves 21000 free for the sidecar of a client on
the same host, where the README's walkthrough expects it.
"""


@dataclass(frozen=True)
class SidecarPlan:
    """How to run a sidecar, with all options resolved."""

    service: str
    service_id: str
    app_port: int
    protocol: str = ""
    """The app's protocol. If empty, it comes from ``service-defaults`` or ``proxy-defaults``, and defaults to TCP."""
    public: PublicAddress = field(default_factory=PublicAddress)
    app_address: str = LOOPBACK
    """Where the sidecar reaches the app."""
    upstreams: tuple[UpstreamSpec, ...] = ()
    ports: PortChoice = field(default_factory=PortChoice)
    standby_ports: frozenset[int] = frozenset()
    """See `proxy.listeners.standby`."""
    serving: SidecarOptions = field(default_factory=SidecarOptions)
    """The sidecar's options, without the ports that :meth:`options` adds."""
    drain_s: float = 5.0
    workers: int = 1
    """The number of worker processes."""
    config: dict[str, Any] = field(default_factory=dict)
    """``Config`` of the registration, without the protocol."""
    preserved_fields: dict[str, Any] | None = None
    """The tags, metadata and similar fields to keep from an existing registration of the sidecar.

    Unless this is None, the sidecar stays registered when it exits.
    """
    wait_s: float = 10.0
    """How long to wait for the agent, and for a leader of its cluster."""
    command: tuple[str, ...] = ()
    wraps_app: bool = False
    """Whether the app is the command of this process, or of one that it has replaced."""
    deregister_app: bool = False
    """Whether the instance was registered for this run of its app, and is deregistered on exit."""
    shared: bool = False
    """Whether it runs in a shared proxy. It then stops if it is deregistered or its ACL token is rejected."""
    gateway: str = ""
    """The kind of the gateway's configuration entry; empty for a sidecar."""
    has_ttl_check: bool = False
    """Whether the instance has a TTL check that the sidecar keeps passing."""
    namespace: NamespaceSettings | None = None
    """The app's network namespace, if it is not the sidecar's."""

    @property
    def sidecar_id(self) -> str:
        """Id under which the sidecar is registered."""
        return f"{self.service_id}-sidecar-proxy"

    def options(self) -> SidecarOptions:
        """Return the options of the sidecar."""
        on_host = self.upstreams if self.namespace is None else ()
        return replace(
            self.serving,
            public_host=self.public.host,
            public_port=self.public.port,
            upstreams=tuple((spec.name, spec.bind_address, self._bind_port(spec)) for spec in on_host),
            standby_ports=self.standby_ports,
            intercepted=self.namespace is not None,
        )

    def ports_in_namespace(self) -> dict[str, int]:
        """Return the upstreams' ports in the app's namespace, where other sidecars' ports do not matter."""
        if self.namespace is None:
            return {}
        ports = {spec.name: spec.bind_port for spec in self.upstreams}
        taken = {self.app_port, *self.namespace.pass_tcp, *ports.values()}
        previous = {name: self.ports.previous.get((UPSTREAM, name), 0) for name, port in ports.items() if not port}
        for name in sorted(previous, key=lambda name: not previous[name]):  # the app may still use previous ports
            candidates = chain([previous[name]], count(FIRST_UPSTREAM_PORT))
            ports[name] = next(port for port in candidates if port and port not in taken)
            taken.add(ports[name])
        return ports

    def _bind_port(self, spec: UpstreamSpec) -> int:
        if spec.bind_port or spec.service or not spec.port or spec.port != self.app_port:
            return spec.bind_port
        ports = self.ports.candidates(UPSTREAM, spec.name, FIRST_SELF_UPSTREAM_PORT)
        return next((port for port in ports if is_free(spec.bind_address, port)), 0)

    def definition(self, ports: BoundPorts) -> dict[str, Any]:
        """Return the sidecar's registration, a service definition of kind connect-proxy."""
        definition: dict[str, Any] = {
            **(self.preserved_fields or {}),
            "ID": self.sidecar_id,
            "Name": f"{self.service}-sidecar-proxy",
            "Kind": "connect-proxy",
            "Port": self.public.registered_port or ports.public_port,
            "Proxy": {
                **(self.preserved_fields or {}).get("Proxy", {}),
                "DestinationServiceName": self.service,
                "DestinationServiceID": self.service_id,
                "LocalServiceAddress": self.app_address,
                "LocalServicePort": self.app_port,
                "Config": {**self.config, **({"protocol": self.protocol} if self.protocol else {})},
                "Upstreams": [spec.registration(ports.upstreams[spec.name]) for spec in self.upstreams],
            },
        }
        # A declared sidecar keeps its own Mode for later runs. The agent learns of the namespace from the stream.
        if self.namespace is not None and self.preserved_fields is None:
            definition["Proxy"]["Mode"] = TRANSPARENT
        if self.public.registered_host:
            definition["Address"] = self.public.registered_host
        return definition
