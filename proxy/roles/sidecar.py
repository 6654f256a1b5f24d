"""The sidecar role.

Outbound: app -> local listener -> upstream (filters, router) -> mesh cluster
Inbound:  mesh listener -> admission (intentions, filters) -> app
"""

from __future__ import annotations

from collections.abc import Iterable

from proxy.admission.calls import InboundCalls
from proxy.config import configuration as sections
from proxy.listeners.exposed import ExposedPaths
from proxy.listeners.local import LocalListener
from proxy.net.channel import Channel
from proxy.roles.context import ProxyContext
from proxy.roles.report import ProxyReport
from proxy.roles.role import Role


class SidecarRole(Role):
    """Connects the local app to the mesh, in both directions."""

    def __init__(self, context: ProxyContext) -> None:
        self._context = context
        self.inbound = context.new_admission(context.config)
        self.inbound.service.connect_copies = self._connect_mirror
        self._exposed = ExposedPaths(
            context.config, self.inbound.service, context.sockets, shared=context.options.shared
        )
        self._draining = False

    def listen(self, name: str) -> None:
        """Pass the connections of the port ``name``, if it is open, to the upstream of that name."""
        context = self._context
        if (port := context.ports.by_name.get(name)) is not None:
            port.assign(LocalListener(context.upstreams.get(name), context.poller).accept)

    def _connect_mirror(self, service: str, client: Channel) -> bool:
        """Serve a connection that carries mirrored requests; return False if ``service`` is unavailable."""
        name = self._context.config.listeners.mirror_targets.get(service)
        if name is None or (upstream := self._context.upstreams.get(name)).service.unavailable():
            return False
        upstream.serve_http(client, http2=False)
        return True

    def apply(self, changed: set[str]) -> None:
        self.inbound.follow(changed)
        if sections.UPSTREAMS in changed:
            for spec in self._context.config.listeners.local:
                self.listen(spec.name)
        if sections.SELF in changed and not self._draining:
            self._exposed.update()

    def tick(self, now: float, *, sweep: bool) -> None:
        if sweep:
            self._exposed.retry()

    def report(self) -> ProxyReport:
        service = self.inbound.service
        return ProxyReport(traffic=service.traffic(), error=service.trouble, mirrored=service.copied())

    def admissions(self) -> Iterable[InboundCalls]:
        return (self.inbound,)

    def drain(self) -> None:
        self._draining = True
        self._exposed.drain()

    async def close(self) -> None:
        self._draining = True
        await self._exposed.close()
