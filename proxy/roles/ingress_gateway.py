"""The ingress gateway role.

client -> ingress listener (connection limits, TLS termination) -> upstream (filters, router) -> mesh cluster
"""

from __future__ import annotations

from collections.abc import Iterator

from proxy.config import configuration as sections
from proxy.listeners.ingress import IngressListener
from proxy.roles.context import ProxyContext
from proxy.roles.report import ProxyReport
from proxy.roles.role import Role
from proxy.telemetry.metrics import Labels
from raftstate.model.request_tests import MirrorCounts


class IngressGatewayRole(Role):
    """Routes clients from outside the mesh to services in it."""

    def __init__(self, context: ProxyContext) -> None:
        self._context = context
        self.listeners: dict[str, IngressListener] = {}
        self._removed: list[IngressListener] = []
        """Removed listeners that may still have clients."""
        context.metrics.gauges["lictor_public_certificate_expiry_seconds"] = self._certificate_expiries

    def apply(self, changed: set[str]) -> None:
        if sections.UPSTREAMS in changed:
            self._update_listeners()
        if changed & {sections.SELF, sections.JWT, sections.LIMITS, sections.TESTS, sections.UPSTREAMS}:
            upstreams = self._context.upstreams
            upstreams.ingress_mirrors.use(self._context.config.tests if self.listeners else ())
            for name in self.listeners:
                upstreams.ingress(name).configure_http()

    def _update_listeners(self) -> None:
        context = self._context
        before, self.listeners = self.listeners, {}
        for spec in context.config.listeners.ingress:
            if (port := context.ports.by_name.get(spec.name)) is None:
                continue
            listener = before.pop(spec.name, None) or IngressListener(
                context.upstreams.ingress(spec.name), context.poller, context.metrics, context.options.ticket_keys
            )
            listener.update(spec)
            listener.listen_on(port)
            self.listeners[spec.name] = listener
        self._removed += before.values()

    def _all(self) -> list[IngressListener]:
        return [*self.listeners.values(), *self._removed]

    def tick(self, now: float, *, sweep: bool) -> None:
        for listener in self._all():
            listener.tick()
        if sweep:
            self._removed = [listener for listener in self._removed if listener.busy]

    def report(self) -> ProxyReport:
        errors = filter(None, (one.certificate_error for one in self.listeners.values()))
        return ProxyReport(error="; ".join(errors), mirrored=self.mirrored())

    def mirrored(self) -> tuple[MirrorCounts, ...]:
        return self._context.upstreams.ingress_mirrors.counts()

    def _certificate_expiries(self) -> Iterator[tuple[Labels, float]]:
        for name, listener in self.listeners.items():
            if listener.certificates is not None:
                for host, expires_s in listener.certificates.expiries:
                    yield (("listener", name), ("host", host)), expires_s

    async def close(self) -> None:
        for listener in self._all():
            listener.close()
