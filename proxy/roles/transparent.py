"""The transparent proxy role.

app -> redirect -> transparent listener -> on-demand upstream (filters, router) -> mesh cluster
                                        -> passthrough, for destinations outside the mesh
"""

import asyncio
import socket
import time
from collections.abc import Sequence
from functools import partial
from typing import override

from proxy.config import configuration as sections
from proxy.listeners.handshakes import Handshakes
from proxy.listeners.intercepted import is_transparent
from proxy.listeners.port import Port
from proxy.listeners.redirection import RedirectionCheck
from proxy.listeners.transparent import TransparentListener
from proxy.net.packets import DroppedDatagram
from proxy.roles.context import ProxyContext
from proxy.roles.report import ProxyReport
from proxy.roles.role import Role
from proxy.telemetry.datagrams import DroppedDatagrams
from raftstate.model.proxy.observations import ProxyObservations
from raftstate.model.proxy.redirection import PROBE_INTERVAL_S
from raftstate.model.proxy.request_tests import MirrorCounts


class TransparentRole(Role):
    """Serves the app's intercepted connections in one process."""

    def __init__(self, context: ProxyContext) -> None:
        self._context = context
        self.listener = TransparentListener(context.config, context.upstreams.by_name, context.poller, context.tasks)
        self._ports: list[Port] = []
        self._handshakes: Handshakes | None = None
        self._datagrams = DroppedDatagrams(context.metrics)
        self._serving = self._stopped = False
        self._redirection = RedirectionCheck()
        self._probe: asyncio.Task[None] | None = None
        self._probe_at = 0.0

    def listen(self, sockets: Sequence[socket.socket], host_ports: frozenset[int]) -> None:
        """Replace the listening sockets, which the role then owns. See `InterceptedSockets` for ``host_ports``."""
        for port in self._ports:
            port.close()
        self._ports = [Port(sock, self._context.poller) for sock in sockets if sock.type == socket.SOCK_STREAM]
        self._replace_handshakes([sock for sock in sockets if sock.type != socket.SOCK_STREAM])
        self.listener.egress.host_ports = host_ports
        for port in self._ports:
            port.sock.setblocking(False)
            port.assign(partial(self.listener.accept, is_transparent(port.sock)))
            if self._stopped:
                port.close()
        if self._serving:
            self.serve()

    def _replace_handshakes(self, sockets: Sequence[socket.socket]) -> None:
        if self._handshakes is not None:
            self._handshakes.close()
            self._handshakes = None
        if sockets:
            self._handshakes = Handshakes(sockets, self.listener.would_accept, self._on_dropped, self._context.tasks)
            if self._stopped or self._context.options.worker:  # one worker must see both handshakes of a call
                self._replace_handshakes(())

    def _on_dropped(self, datagram: DroppedDatagram) -> None:
        me = self._context.config.self
        self._datagrams.add(datagram, (me.local_port, *(item.port for item in me.ports)) if me else ())

    def serve(self) -> None:
        """Accept connections as soon as it is known what the app may reach. Idempotent."""
        self._serving = True
        if self._context.config.destinations.config.outbound_port:
            for port in self._ports:
                port.serve()
            if self._handshakes is not None:
                self._handshakes.serve()

    def stop_listening(self) -> None:
        """Accept no more connections. Idempotent."""
        self._stopped = True
        self.listen((), self.listener.egress.host_ports)

    @override
    def apply(self, changed: set[str]) -> None:
        if sections.UPSTREAMS in changed:
            self.listener.resume()
        if sections.TRANSPARENT in changed:
            self.listener.egress.enforce()
            self.listener.drain_former_routes()

    @override
    def tick(self, now: float, *, sweep: bool) -> None:
        self.listener.tick(now, sweep=sweep)
        self._check_rules(now)
        if self._handshakes is not None:
            self._handshakes.tick()

    def _check_rules(self, now: float) -> None:
        context = self._context
        me, port = context.config.self, context.config.destinations.config.outbound_port
        if me is None or not port or not self._ports or context.namespace is not None:
            self._redirection.state, self._redirection.unprotected_ports = "", ()
        elif now >= self._probe_at and (self._probe is None or self._probe.done()):
            self._probe_at = now + PROBE_INTERVAL_S / 2
            self._probe = context.tasks.spawn(self._redirection.run(me.bind_port, port, me.local_ports))

    @override
    def report(self) -> ProxyReport:
        egress = self.listener.egress
        observations = ProxyObservations(
            failing_targets=(*egress.failing_targets(), *self._datagrams.failing.report(time.time())),
            dialed_ports=self.listener.undeclared_ports(),
            unprotected_ports=self._redirection.unprotected_ports,
        )
        return ProxyReport(egress=egress.report(), observations=observations, redirection=self._redirection.state)

    @override
    def mirrored(self) -> tuple[MirrorCounts, ...]:
        return ()

    @override
    async def close(self) -> None:
        self.stop_listening()
        self.listener.close()
