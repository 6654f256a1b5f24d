"""The transparent proxy role.

app -> redirect -> transparent listener -> on-demand upstream (filters, router) -> mesh cluster
                                        -> passthrough, for destinations outside the mesh
"""

from __future__ import annotations

import socket
from collections.abc import Sequence

from proxy.config import configuration as sections
from proxy.listeners.port import Port
from proxy.listeners.transparent import TransparentListener
from proxy.roles.context import ProxyContext
from proxy.roles.report import ProxyReport
from proxy.roles.role import Role
from raftstate.model.request_tests import MirrorCounts


class TransparentRole(Role):
    """Serves the app's intercepted connections in one process."""

    def __init__(self, context: ProxyContext) -> None:
        self._context = context
        self.listener = TransparentListener(context.config, context.upstreams.by_name, context.poller, context.tasks)
        self._ports: list[Port] = []
        self._serving = self._stopped = False

    def listen(self, sockets: Sequence[socket.socket], host_ports: frozenset[int]) -> None:
        """Replace the listening sockets, which the role then owns. See `InterceptedSockets` for ``host_ports``."""
        for port in self._ports:
            port.close()
        self._ports = [Port(sock, self._context.poller) for sock in sockets]
        self.listener.egress.host_ports = host_ports
        for port in self._ports:
            port.sock.setblocking(False)
            port.assign(self.listener.accept)
            if self._stopped:
                port.close()
        if self._serving:
            self.serve()

    def serve(self) -> None:
        """Accept connections as soon as it is known what the app may reach. Idempotent."""
        self._serving = True
        if self._context.config.destinations.config.outbound_port:
            for port in self._ports:
                port.serve()

    def stop_listening(self) -> None:
        """Accept no more connections. Idempotent."""
        self._stopped = True
        self.listen((), self.listener.egress.host_ports)

    def apply(self, changed: set[str]) -> None:
        if sections.UPSTREAMS in changed:
            self.listener.resume()
        if sections.TRANSPARENT in changed:
            self.listener.egress.enforce()

    def tick(self, now: float, *, sweep: bool) -> None:
        self.listener.tick(now, sweep=sweep)

    def report(self) -> ProxyReport:
        return ProxyReport(egress=self.listener.egress.report())

    def mirrored(self) -> tuple[MirrorCounts, ...]:
        return ()

    async def close(self) -> None:
        self.stop_listening()
        self.listener.close()
