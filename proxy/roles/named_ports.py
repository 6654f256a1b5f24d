"""The inbound side of an app's named ports: one admission control, pipeline and cluster for each."""

from __future__ import annotations

from proxy.admission.calls import InboundCalls
from proxy.admission.service import AppService
from proxy.clusters.local_app import LocalAppCluster
from proxy.config import configuration as sections
from proxy.config.named_port import NamedPortConfiguration
from proxy.roles.context import ProxyContext
from raftstate.model.ports import port_reference

_SHARED_SECTIONS = {sections.JWT, sections.LIMITS}
_SECTIONS = {sections.SELF, sections.TLS, sections.POLICY, sections.REVOCATIONS, sections.REGISTERED}


class NamedPorts:
    """Keeps the handlers of the ports other than the default one, whose handler dispatches calls to them."""

    def __init__(self, context: ProxyContext, default: InboundCalls) -> None:
        self._context, self._default = context, default
        self._default_name = ""
        self._ports: dict[str, tuple[NamedPortConfiguration, InboundCalls]] = {}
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
        for port in me.ports:
            if port.name != me.port_name:
                config, calls = self._ports[port.name] = (
                    before.pop(port.name) if port.name in before else self._new_port()
                )
                calls.apply(config.update_from(context.config, port) | (changed & _SHARED_SECTIONS))
        for name, (_, calls) in before.items():
            calls.terminate_all(f"the port {name} was removed")
            self._removed.append(calls)
        handlers = {name: calls for name, (_, calls) in self._ports.items()}
        self._default.ports = {
            port_reference(me.service, port.name).lower(): handlers.get(port.name, self._default) for port in me.ports
        }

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
