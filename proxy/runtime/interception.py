"""The sockets of transparent mode and the DNS resolver, which a sidecar has once, however many workers it runs."""

import logging
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import msgspec

from proxy.config.configuration import Configuration
from proxy.errors import PortUnavailable
from proxy.listeners.intercepted import InterceptedSockets
from proxy.listeners.socket_store import SocketStore
from proxy.net.resolved_names import ResolvedNames
from proxy.net.tasks import Tasks
from proxy.roles.report import ProxyReport
from proxy.telemetry.failing_targets import FailingTargets
from raftstate.model.proxy.observations import ProxyObservations, merged_observations
from raftstate.model.proxy.transparent import DNS_PORT_KEY, DnsMessage
from raftstate.model.values.address import LOOPBACK
lazy from proxy.dns.resolver import Resolver
lazy from proxy.dns.server import DnsServer

log = logging.getLogger("lictor.proxy")

KIND = "transparent"
Listen = Callable[[Sequence[socket.socket], frozenset[int]], None]
"""Receives the outbound listeners and the host ports. It must duplicate the sockets that it keeps."""
ShareNames = Callable[[dict[bytes, tuple[str, ...]]], Awaitable[None]]
"""Receives the entries of `ResolvedNames` that have changed."""
QueryAgent = Callable[[bytes, bool], Awaitable[DnsMessage]]
"""Receives a DNS query and whether it came by UDP. Returns the agent's response, or an empty one."""


class Interception:
    """Uses the sockets that the sidecar was given, or binds the configured ports on the host's loopback."""

    def __init__(
        self, config: Configuration, store: SocketStore, listen: Listen, share_names: ShareNames, *, binds: bool
    ) -> None:
        self._config, self._store, self._listen, self._share_names = config, store, listen, share_names
        self._binds = binds
        self.names = ResolvedNames()
        self.query_agent: QueryAgent | None = None
        self.packet_sockets: Sequence[socket.socket] = ()
        """For `proxy.listeners.handshakes`, beside the ports that are bound here. They remain the caller's."""
        self.sockets = InterceptedSockets()
        self.error = ""
        """Why a configured port is not served."""
        self._ports = (0, 0)
        """The outbound and DNS ports that were bound last."""
        self._dns: DnsServer | None = None
        self._unresolved = FailingTargets()
        self._stopped = False
        self._tasks = Tasks("DNS resolver")

    def intercept(self, sockets: InterceptedSockets) -> None:
        """Serve on duplicates of these sockets, instead of the previous ones."""
        self._binds = False
        listeners, dns = ([sock.dup() for sock in group] for group in (sockets.listeners, sockets.dns))
        self._replace(InterceptedSockets(listeners, dns, sockets.host_ports))
        self.update()

    def _replace(self, sockets: InterceptedSockets) -> None:
        if self._dns is not None:
            self._dns.stop()
            self._tasks.spawn(self._dns.close())
        for sock in (*self.sockets.listeners, *self.sockets.dns):
            sock.close()
        self.sockets, self._dns = sockets, None
        self._listen(sockets.listeners, sockets.host_ports)

    def update(self) -> None:
        """Apply the configuration, and retry a port that could not be bound."""
        settings = self._config.destinations.config
        if self._stopped:
            return
        ports = settings.outbound_port, settings.dns_port
        if self._binds and (ports != self._ports or self.error):
            self._bind(*ports)
        if settings.outbound_port and self.sockets.dns and self._dns is None:
            resolver = Resolver(self._config, self._remember, query_agent=self._query_agent, failing=self._unresolved)
            resolver.serves_ipv6 = any(
                (sock.family, sock.type) == (socket.AF_INET6, socket.SOCK_STREAM) for sock in self.sockets.listeners
            )
            self._dns = DnsServer([sock.dup() for sock in self.sockets.dns], resolver, self._tasks)

    def _bind(self, outbound_port: int, dns_port: int) -> None:
        bound = {name: sock for name, sock in self._store.current(KIND).items() if sock.fileno() >= 0}
        sockets: dict[str, socket.socket] = {}
        errors = []
        for use, port, setting in (
            ("outbound", outbound_port, "TransparentProxy.OutboundListenerPort"),
            ("dns-tcp", dns_port, DNS_PORT_KEY),
            ("dns-udp", dns_port, DNS_PORT_KEY),
        ):
            if not port:
                continue
            try:
                name = f"{use} {LOOPBACK} {port}"
                sockets[name] = bound.get(name) or self._open(name, LOOPBACK, port)
            except PortUnavailable as error:
                errors.append(f"transparent proxy: {error} with {setting}")
                continue
            with suppress(PortUnavailable):  # the host may have no IPv6
                name = f"{use} ::1 {port}"
                sockets[name] = bound.get(name) or self._open(name, "::1", port)
        error_text = "; ".join(dict.fromkeys(errors))
        if error_text and error_text != self.error:
            log.warning("%s", error_text)
        self._ports, self.error = (outbound_port, dns_port), error_text
        if sockets != bound:
            self._store.keep(KIND, sockets)
            for name in bound.keys() - sockets.keys():
                bound[name].close()
            listeners = [sock.dup() for name, sock in sockets.items() if name.startswith("outbound")]
            listeners += [sock.dup() for sock in self.packet_sockets]
            dns = [sock.dup() for name, sock in sockets.items() if name.startswith("dns")]
            self._replace(InterceptedSockets(listeners, dns))

    def _open(self, name: str, host: str, port: int) -> socket.socket:
        if not name.startswith("dns-udp"):
            return self._store.bind(KIND, name, host, port)
        return self._store.take_inherited(KIND, name, host, port) or _bind_udp(host, port)

    async def _query_agent(self, query: bytes, udp: bool) -> DnsMessage:
        return await self.query_agent(query, udp) if self.query_agent is not None else DnsMessage()

    async def _remember(self, name: str, addresses: list[bytes]) -> None:
        if changed := self.names.add(name, addresses):
            await self._share_names(changed)

    def with_unresolved_names(self, report: ProxyReport) -> ProxyReport:
        """Add the names that keep failing to resolve to a report."""
        if not (names := self._unresolved.report(time.time())):
            return report
        observations = merged_observations([report.observations, ProxyObservations(failing_targets=names)])
        return msgspec.structs.replace(report, observations=observations)

    def stop(self, *, replaced: bool) -> None:
        """Release the listeners for a drain. The resolver continues, unless another process has taken over."""
        self._stopped = True
        for sock in (*self.sockets.listeners, *self.sockets.dns, *self._store.current(KIND).values()):
            sock.close()
        self.sockets = InterceptedSockets()
        if replaced and self._dns is not None:
            self._dns.stop()

    async def close(self) -> None:
        """Close all sockets. Idempotent."""
        self.stop(replaced=True)
        dns, self._dns = self._dns, None
        if dns is not None:
            await dns.close()
        await self._tasks.close()


def _bind_udp(host: str, port: int) -> socket.socket:
    try:
        sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        try:
            sock.bind((host, port))
        except OSError:
            sock.close()
            raise
    except OSError as error:
        raise PortUnavailable(f"cannot listen on {host}:{port}: {error.strerror}", "choose another port") from error
    return sock
