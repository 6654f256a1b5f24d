"""A gateway port: passes each connection to one of the listeners that share it.

accept -> PROXY protocol header (from trusted proxies) -> SNI (if it selects the listener) -> listener
"""

import time
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

from proxy.config.listeners import IngressListenerSpec
from proxy.limits.fair_shares import client_of
from proxy.listeners import handshake_slots
from proxy.listeners.handshake_slots import HandshakeSlots
from proxy.listeners.ingress import IngressListener
from proxy.listeners.port import Port
from proxy.listeners.preread import AcceptedSocket, Preread, ProxyHeaderPreread, ServerNamePreread
from proxy.matching.hostnames import Hostnames
from proxy.net.hello import ALERT_UNRECOGNIZED_NAME
from proxy.net.poller import Poller
from proxy.net.proxy_protocol import BadProxyHeader

Members = Sequence[tuple[IngressListenerSpec, IngressListener]]


class IngressPort:
    """The listeners of one port. They have the same PROXY protocol settings, and either all use TLS or none does."""

    def __init__(self, poller: Poller, members: Members) -> None:
        self._poller = poller
        self._slots = HandshakeSlots()
        self._waiting: dict[Preread, tuple[float, str]] = {}
        """Connections whose first bytes are awaited, each with its deadline and client; the earliest first."""
        self._hostnames = Hostnames(())
        self._by_hostname: dict[str, IngressListener] = {}
        self._default = members[0][1]
        """The listener that gets all connections, unless the port selects listeners by SNI.

        Connections that reach no listener are counted in its metrics.
        """
        self._selects_by_sni = False
        self._expects_header = False
        self.update(members)

    def update(self, members: Members) -> None:
        """Apply the listeners' configuration."""
        self._by_hostname = {spec.hostname: listener for spec, listener in members}
        if self._by_hostname.keys() != self._hostnames.all:
            self._hostnames = Hostnames(self._by_hostname)
        default_spec, self._default = min(members, key=_default_first)
        shared = len(members) > 1
        self._selects_by_sni = default_spec.passthrough or (shared and default_spec.tls is not None)
        self._expects_header = default_spec.accepts_proxy_protocol
        by_host = shared and not self._selects_by_sni
        hosts = {spec.hostname: listener.upstream.virtual_host for spec, listener in members if by_host}
        for spec, listener in members:
            listener.upstream.share_port(spec.hostname, self._hostnames if shared else None, hosts)

    def listen_on(self, ports: Sequence[Port]) -> None:
        """Accept the connections of these sockets."""
        self._slots.acceptors = [port.acceptor for port in ports]
        for port in ports:
            port.assign(self.accept)

    def accept(self, fd: int, address: tuple[Any, ...]) -> None:
        """Serve an accepted connection. Raises OSError."""
        accepted = AcceptedSocket(fd, address)
        if self._expects_header and self._default.trusts(accepted):
            self._wait(ProxyHeaderPreread(self._poller, accepted, self._header_read))
        else:
            self._select(accepted)

    def _select(self, accepted: AcceptedSocket) -> None:
        if self._selects_by_sni:
            self._wait(ServerNamePreread(self._poller, accepted, self._server_name_read))
        else:
            self._default.accept(accepted, self._slots)

    def _wait(self, preread: Preread) -> None:
        accepted = preread.accepted
        client = client_of(str(accepted.address[0]))
        if self._slots.acquire(client, is_proxy=self._default.trusts(accepted)):
            self._waiting[preread] = (time.monotonic() + handshake_slots.HANDSHAKE_TIMEOUT_S, client)
            preread.start()
        else:
            accepted.close()
            self._default.record_rejection("too-many-handshakes")

    def _header_read(self, preread: Preread, error: Exception | None) -> None:
        self._slots.release(self._waiting.pop(preread)[1])
        if error is None:
            self._select(preread.accepted)
            return
        preread.accepted.close()
        if isinstance(error, BadProxyHeader | TimeoutError):  # a TCP health check merely disconnects
            reason = "it sent no PROXY protocol header in time" if isinstance(error, TimeoutError) else str(error)
            self._default.record_rejection(
                "proxy-protocol", f"{preread.accepted.address[0]} is a trusted proxy, but {reason}"
            )

    def _server_name_read(self, preread: Preread, error: Exception | None) -> None:
        self._slots.release(self._waiting.pop(preread)[1])
        accepted = preread.accepted
        if error is not None:
            accepted.close()
            self._default.handshake_failed(error)
        elif (listener := self._listener_for(accepted.server_name)) is not None:
            listener.accept(accepted, self._slots)
        else:
            accepted.close(ALERT_UNRECOGNIZED_NAME)
            sni_description = f"the SNI {accepted.server_name!r}" if accepted.server_name else "a client without SNI"
            self._default.record_rejection(
                "unknown-sni", f"no listener on its port has a Hostname that matches {sni_description}"
            )

    def _listener_for(self, server_name: str) -> IngressListener | None:
        hostname = self._hostnames.match(server_name)
        if hostname is not None:
            return self._by_hostname[hostname]
        for listener in self._by_hostname.values():
            if listener.has_challenge(server_name):  # a certificate may cover hosts that no listener serves
                return listener
        return None

    @property
    def has_handshakes(self) -> bool:
        """Whether a connection has reached no listener yet."""
        return bool(self._waiting)

    def tick(self, now: float) -> None:
        """Close the connections whose first bytes are overdue at ``now``, in monotonic seconds."""
        for preread, _ in list(takewhile(lambda item: item[1][0] <= now, self._waiting.items())):
            preread.stop(TimeoutError())

    def close(self) -> None:
        """Close the connections that have reached no listener yet."""
        for preread in list(self._waiting):
            preread.stop(ConnectionAbortedError("the port was closed"))


def _default_first(member: tuple[IngressListenerSpec, IngressListener]) -> tuple[bool, bool]:
    """Sort key for choosing the default listener.

    Listeners whose routes failed to compile come last, because as the default they would close the other listeners'
    connections.
    """
    return not member[0].http, bool(member[0].hostname)
