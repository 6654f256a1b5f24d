"""The inbound side of an app's named ports: one admission control, pipeline and cluster for each."""

from proxy.admission.calls import InboundCalls
from proxy.admission.service import AppService
from proxy.clusters.local_app import LocalAppCluster
from proxy.config import configuration as sections
from proxy.config.named_port import NamedPortConfiguration
from proxy.roles.context import ProxyContext
from raftstate.model.proxy.sidecar import AppPort, SidecarSelf
from raftstate.model.rows.ports import number_of_port, numbered_port, port_reference, split_port_reference

UNLISTED_PORTS_MAX = 64
_SHARED_SECTIONS = {sections.JWT, sections.LIMITS}
_SECTIONS = {sections.SELF, sections.TLS, sections.POLICY, sections.REVOCATIONS, sections.REGISTERED}


class NamedPorts:
    """Keeps the handlers of the ports other than the default one, whose handler dispatches calls to them."""

    def __init__(self, context: ProxyContext, default: InboundCalls) -> None:
        self._context, self._default = context, default
        self._default_name = ""
        self._ports: dict[str, tuple[NamedPortConfiguration, InboundCalls]] = {}
        self._unlisted: list[int] = []
        """The ports of a pod that were opened because they were called, oldest first."""
        self._removed: list[InboundCalls] = []
        """The handlers of removed ports, while their calls are ending."""

    def apply(self, changed: set[str]) -> None:
        """Act on the sections of the sidecar's configuration that changed."""
        context, me = self._context, self._context.config.self
        if me is None or not changed & (_SECTIONS | _SHARED_SECTIONS):
            return
        if self._default_name not in ("", me.port_name) and me.port_name:
            # They would be authorized by the intentions of a port that they are not connected to.
            self._default.terminate_all(f"{self._default_name} is no longer the default port")
        self._default_name = me.port_name
        before, self._ports = self._ports, {}
        self._default.open_port = self._open if me.other_ports_protocol else None
        self._unlisted = [number for number in self._unlisted if self._may_open(me, number)]
        unlisted = (AppPort(numbered_port(number), number, me.other_ports_protocol) for number in self._unlisted)
        ports = (*me.ports, *unlisted)
        for port in ports:
            if port.name != me.port_name:
                config, calls = self._ports[port.name] = (
                    before.pop(port.name) if port.name in before else self._new_port()
                )
                calls.apply(config.update_from(context.config, port) | (changed & _SHARED_SECTIONS))
        for name, (config, calls) in before.items():
            if calls.live.all and (draining := _draining_port(me, config)) is not None:
                self._ports[name] = config, calls
                calls.apply(config.update_from(context.config, draining) | (changed & _SHARED_SECTIONS))
            else:
                calls.terminate_all(f"the port {name} was removed")
                self._removed.append(calls)
        handlers = {name: calls for name, (_, calls) in self._ports.items()}
        self._default.ports = {
            port_reference(me.service, port.name).lower(): handlers.get(port.name, self._default) for port in ports
        }

    def _may_open(self, me: SidecarSelf, number: int) -> bool:
        """A listed port is served only under its own name, to which intentions may refer."""
        if not me.other_ports_protocol or me.has_app_on_loopback:
            return False
        transparent = self._context.config.destinations.config
        return number not in (0, *me.local_ports, me.bind_port, transparent.outbound_port, transparent.dns_port)

    def _open(self, reference: str) -> None:
        """Start serving an unlisted port. At the limit, it replaces the oldest one without calls."""
        me = self._context.config.self
        name = split_port_reference(reference)[1]
        if (
            me is None
            or not name
            or number_of_port(name) in self._unlisted
            or not self._may_open(me, number_of_port(name))
        ):
            return
        if len(self._unlisted) >= UNLISTED_PORTS_MAX:
            idle = [number for number in self._unlisted if not self._ports[numbered_port(number)][1].live.all]
            if not idle:
                return
            self._unlisted.remove(idle[0])
        self._unlisted.append(number_of_port(name))
        self.apply({sections.SELF})

    def _new_port(self) -> tuple[NamedPortConfiguration, InboundCalls]:
        context, config = self._context, NamedPortConfiguration()
        cluster = LocalAppCluster(config, context.poller, context.tasks, namespace=context.namespace)
        calls = context.new_admission(config, cluster, self._default.service.traffic)
        calls.draining = self._default.draining
        return config, calls

    def service_at(self, number: int) -> AppService | None:
        """Return the service behind the app's port with this number, unless that is the default port."""
        found = (calls for config, calls in self._ports.values() if config.self and config.self.local_port == number)
        return next((calls.service for calls in found), None)

    def handlers(self) -> list[InboundCalls]:
        """Return the handlers that may have connections."""
        self._removed = [calls for calls in self._removed if calls.service.app_connections]
        return [*(calls for _, calls in self._ports.values()), *self._removed]


def _draining_port(me: SidecarSelf, config: NamedPortConfiguration) -> AppPort | None:
    """Return a removed port if its calls may finish: one that a pod had only because a Service selected it."""
    port = config.self
    if port is None or not me.drain_s or port.local_port in me.local_ports:
        return None
    if port.port_name != numbered_port(port.local_port):
        return None
    return AppPort(port.port_name, port.local_port, port.protocol)
