"""A gateway's listener for clients outside the mesh: connection limits and TLS termination."""

import logging
import ssl
import time
from collections.abc import Iterable
from itertools import takewhile
from typing import Any

from proxy.channels.peername import source_address
from proxy.config.listeners import IngressListenerSpec
from proxy.identity.challenge_tls import ChallengeCertificates, ClientHello
from proxy.identity.contexts import explain_handshake_failure
from proxy.identity.ingress_tls import HTTP_ALPN, IngressCertificates, challenge_context
from proxy.identity.ticket_keys import TicketSecret
from proxy.limits.fair_shares import FairShares, client_of
from proxy.listeners import handshake_slots
from proxy.listeners.handshake_slots import HandshakeSlots
from proxy.listeners.http_connection import HttpAppConnection
from proxy.listeners.ingress_upstream import IngressUpstream
from proxy.listeners.preread import AcceptedSocket
from proxy.listeners.slow_clients import SlowClients
from proxy.logs.limited_log import BurstLog
from proxy.net.hello import BadClientHello
from proxy.net.poller import Poller
from proxy.net.tcp import TcpTransport
from proxy.net.tls import TlsTransport
from proxy.router.tcp import AppConnection, TcpCall
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.sidecar import ListenerTls
from raftstate.model.rows.acme import AcmeChallenge

log = logging.getLogger("lictor.proxy.public")

CONNECTIONS_MAX = 20_000
"""Maximum connections to one listener."""
FAIR_SHARE_THRESHOLD = CONNECTIONS_MAX // 8
"""Per-client connection limits apply only once the listener has this many connections."""
RECOUNT_INTERVAL_S = 1.0


class IngressListener:
    """Admits the connections of one listener, and passes them to the upstream that has its routes."""

    def __init__(self, upstream: IngressUpstream, poller: Poller, metrics: Metrics, tickets: TicketSecret) -> None:
        self.certificates: IngressCertificates | None = None
        """None if the listener is plaintext."""
        self._tls: ListenerTls | None = None
        self._challenges: tuple[AcmeChallenge, ...] = ()
        self._challenge_certificates = ChallengeCertificates(())
        """Certificates for pending TLS-ALPN-01 challenges."""
        self._speaks_http = True
        self.upstream, self._poller, self._metrics, self._tickets = upstream, poller, metrics, tickets
        self._connections = FairShares(CONNECTIONS_MAX)
        self._recounted_at = float("-inf")
        self._handshaking: dict[TlsTransport, tuple[float, str, HandshakeSlots]] = {}
        """Handshakes in progress, each with its deadline, client and its port's slots; the earliest first."""
        self._handshake_counter = "lictor_public_handshakes_total", (("listener", upstream.name),)
        """The name and labels of the metric that counts successful handshakes."""
        self._log = BurstLog(log)
        self._slow_clients = SlowClients(upstream, self.record_rejection)

    def update(self, spec: IngressListenerSpec) -> None:
        """Apply the listener's configuration. Call before the first connection."""
        challenges, tls, speaks_http = spec.challenges, spec.tls, spec.http
        if challenges != self._challenges:
            self._challenges, self._challenge_certificates = challenges, ChallengeCertificates(challenges)
        if tls != self._tls or speaks_http is not self._speaks_http:
            self._tls, self._speaks_http = tls, speaks_http
            alpn = tls.alpn if tls is not None and tls.alpn else HTTP_ALPN if speaks_http else ()
            before, keys = self.certificates, self._tickets.keys_for(self.upstream.name)
            self.certificates = None if tls is None else IngressCertificates(tls, alpn, keys, before)

    @property
    def certificate_error(self) -> str:
        """What is wrong with the listener's certificates; empty if nothing is."""
        warnings = self.certificates.warnings(time.time()) if self.certificates is not None else ()
        return f"listener {self.upstream.name}: {'; '.join(warnings)}" if warnings else ""

    def tick(self) -> None:
        """Reload changed certificate files, rotate ticket keys, and close slow connections. Called every second."""
        now = time.monotonic()
        self._abort_overdue(now)
        self._slow_clients.tick(now)
        if self.certificates is not None:
            self.certificates.use_ticket_keys(self._tickets.keys_for(self.upstream.name))
        if self.certificates is not None and (reloaded := self.certificates.reload()) is not None:
            log.info("listener %s: certificates reloaded", self.upstream.name)
            self.certificates = reloaded

    def trusts(self, accepted: AcceptedSocket) -> bool:
        """Whether a connection comes from one of the listener's trusted proxies."""
        return str(accepted.address[0]) in self.upstream.trusted

    def has_challenge(self, host: str) -> bool:
        """Whether the listener can respond to a pending TLS-ALPN-01 challenge for ``host``."""
        return self._tls is not None and host in self._challenge_certificates

    def accept(self, accepted: AcceptedSocket, slots: HandshakeSlots) -> None:
        """Serve a connection, or close it if its client is over its share. Raises OSError."""
        client, is_proxy = client_of(str(accepted.address[0])), self.trusts(accepted)
        if not self._may_connect(client, is_proxy=is_proxy):
            accepted.close()
            self.record_rejection("too-many-connections")
        elif self._tls is None:
            TcpTransport(self._poller, self._protocol(accepted)).accepted(accepted.fd, accepted.address)
        elif (context := self._context()) is None:
            accepted.close()
            self._failed("no-certificate-here", "the listener has no usable certificate")
        elif not slots.acquire(client, is_proxy=is_proxy):
            accepted.close()
            self.record_rejection("too-many-handshakes")
        else:
            self._start_handshake(accepted, context, slots, client)

    def _context(self) -> ssl.SSLContext | None:
        context = self.certificates.context if self.certificates is not None else None
        return challenge_context() if context is None and self._challenge_certificates else context

    def _protocol(self, accepted: AcceptedSocket) -> AppConnection | HttpAppConnection:
        protocol = self.upstream.connection_for(accepted)
        if isinstance(protocol, HttpAppConnection):
            self._slow_clients.add(protocol, time.monotonic())
        return protocol

    def _may_connect(self, client: str, *, is_proxy: bool) -> bool:
        if len(self.upstream.connections) < FAIR_SHARE_THRESHOLD:
            return True
        now = time.monotonic()
        if now - self._recounted_at > RECOUNT_INTERVAL_S:
            self._recounted_at = now
            self._connections.recount(self._clients())
        return self._connections.acquire(client, is_proxy=is_proxy)

    def _clients(self) -> Iterable[str]:
        for connection in self.upstream.connections:
            channel: Any = connection.app if isinstance(connection, TcpCall) else connection
            yield client_of(source_address(channel))

    def _start_handshake(
        self, accepted: AcceptedSocket, context: ssl.SSLContext, slots: HandshakeSlots, client: str
    ) -> None:
        hello = ClientHello(self._challenge_certificates) if self._challenge_certificates else None
        transport = TlsTransport(
            self._poller,
            self._protocol(accepted),
            context,
            server=True,
            on_handshake_done=self._handshake_done,
            on_hello=hello.feed if hello is not None else None,
        )
        if hello is not None:
            transport.get_extra_info("ssl_object").hello = hello
        self._handshaking[transport] = (time.monotonic() + handshake_slots.HANDSHAKE_TIMEOUT_S, client, slots)
        try:
            transport.accepted(accepted.fd, accepted.address)
        except OSError:
            self._release_slot(transport)
            raise

    def _handshake_done(self, transport: TlsTransport, error: Exception | None) -> None:
        """Count a finished handshake."""
        in_time = self._release_slot(transport)
        if error is None:
            self._metrics.counters[self._handshake_counter] += 1
        else:
            self.handshake_failed(error if in_time else TimeoutError())

    def handshake_failed(self, error: Exception) -> None:
        """Count and log a failed handshake."""
        if isinstance(error, BadClientHello):
            self._failed("not-tls", str(error))
        else:
            self._failed(*explain_handshake_failure(error))

    def _release_slot(self, transport: TlsTransport) -> bool:
        """Release a handshake's slot; return False if it timed out."""
        deadline, client, slots = self._handshaking.pop(transport)
        slots.release(client)
        return deadline > 0

    def _abort_overdue(self, now: float) -> None:
        """Abort the handshakes that are overdue at ``now``."""
        overdue = list(takewhile(lambda item: item[1][0] <= now, self._handshaking.items()))
        for transport, (_, client, slots) in overdue:
            self._handshaking[transport] = (0.0, client, slots)
            transport.abort()

    @property
    def has_handshakes(self) -> bool:
        return bool(self._handshaking)

    @property
    def busy(self) -> bool:
        """Whether any client is connected or in a handshake."""
        return self.has_handshakes or bool(self.upstream.connections)

    def close(self) -> None:
        """Abort the handshakes in progress."""
        self._abort_overdue(float("inf"))

    def record_rejection(self, reason: str, detail: str = "") -> None:
        """Count and log a connection that the listener rejected or closed."""
        self.upstream.router.telemetry.connection_dropped(reason, detail)
        self._metrics.count("lictor_refused_total", direction="outbound", reason=reason)
        self._log.warning(f"listener {self.upstream.name} is closing connections: {detail or reason}")

    def _failed(self, cause: str, text: str) -> None:
        self.upstream.router.telemetry.handshake_failed(cause, text)
        self._metrics.count("lictor_public_handshake_failures_total", listener=self.upstream.name, cause=cause)
        if cause in ("no-certificate-here", "no-certificate", "untrusted-certificate", "expired-certificate"):
            self._log.warning(f"listener {self.upstream.name} closed a connection: {text}")
        else:
            log.debug("listener %s closed a connection: %s", self.upstream.name, text)
