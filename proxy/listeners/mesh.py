"""The mesh listener: accepts mTLS connections from other proxies.

Each handshake uses the current TLS contexts, so a renewed certificate takes effect at once and drops no connection.

Mux is the protocol that multiplexes connections as streams over one TLS session between two Lictor proxies. With any
other peer, each TLS connection carries a single connection to the app: a *call*.
"""

import asyncio
import logging
import os
import ssl
import time
from collections.abc import Callable
from typing import Any, override

from proxy.admission.call import Call
from proxy.admission.calls import InboundCalls
from proxy.channels.peer_channel import PeerChannel
from proxy.clusters.pools import HTTP2_PROTOCOLS
from proxy.config.configuration import Configuration
from proxy.errors import BadCertificate, StreamClosed
from proxy.identity.ca_progress import CaProgress, issue_time_s
from proxy.identity.contexts import HandshakeResult, explain_handshake_failure, handshake_result
from proxy.listeners.intercepted import original_destination
from proxy.listeners.mesh_port import MeshPort
from proxy.logs.limited_log import BurstLog
from proxy.mux import ALPN, frames
from proxy.mux.core import MAX_STREAMS
from proxy.mux.session import MuxSession
from proxy.net.memory_budget import MemoryBudget
from proxy.net.tasks import Tasks
from proxy.net.tls import TlsTransport
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.sidecar import HANDSHAKE_TIMEOUT_S

log = logging.getLogger("lictor.proxy.public")

MAX_HANDSHAKES = 512
"""Maximum concurrent handshakes; further connections wait in the kernel's backlog."""
MAX_CONNECTIONS = 20_000
SOURCES_MAX = 256
"""Maximum number of services whose failed handshakes are counted by name; the rest count as ``other``."""


class InboundPeerChannel(PeerChannel):
    """A TLS connection to the mesh listener: it becomes a mux session, or a single call if the peer lacks mux."""

    def __init__(self, listener: MeshListener) -> None:
        super().__init__()
        self.listener = listener
        self.call: Call | None = None

    @override
    def on_closed(self) -> None:
        self.listener.callers.pop(self, None)
        if self.call is not None:
            self.call.end()


class MeshListener:
    """Performs the mTLS handshake and verifies the peer, then serves a mux session or a single call."""

    def __init__(
        self,
        port: MeshPort,
        config: Configuration,
        inbound: InboundCalls,
        metrics: Metrics,
        tasks: Tasks,
        memory: MemoryBudget | None = None,
    ) -> None:
        self.sessions: dict[MuxSession, HandshakeResult] = {}
        self.callers: dict[InboundPeerChannel, HandshakeResult] = {}
        self.take_plaintext: Callable[[int, tuple[Any, ...]], bool] = lambda fd, address: False
        """Takes over a redirected plaintext connection, if the service is permissive."""
        self.on_rejected: Callable[[str, int], None] = lambda address, port: None
        """Receives the source address and the dialed port of a redirected connection whose handshake has failed."""
        self._config = config
        self._inbound = inbound
        self._metrics = metrics
        self._tasks = tasks
        self._memory = memory or MemoryBudget()
        self._log = BurstLog(log)
        self._poller = inbound.service.poller
        self.port = port
        port.assign(self._accept)
        self._handshakes = 0
        self._ca_progress = CaProgress()
        self._expired: set[str] = set()
        """The SHA-256 of each certificate whose connections the last check has retired."""
        self._failed_sources: set[str] = set()
        self._closed = self._replaced = False

    @property
    def connection_count(self) -> int:
        """The number of established connections from peers."""
        return len(self.sessions) + len(self.callers)

    def describe(self) -> list[dict[str, object]]:
        """Return the mux sessions as JSON-compatible values, for the admin endpoint."""
        return [{"peer": session.name, "streams": len(session.core.streams)} for session in self.sessions]

    def _accept(self, fd: int, address: tuple[Any, ...]) -> None:
        if self.take_plaintext(fd, address):
            return
        if self.connection_count >= MAX_CONNECTIONS:
            self._metrics.count("lictor_refused_total", direction="inbound", reason="too-many-connections")
            os.close(fd)
            return
        self._handshakes += 1
        if self._handshakes >= MAX_HANDSHAKES:
            self.port.pause()  # until a handshake ends
        self._tasks.spawn(self._serve(fd, address))

    async def _serve(self, fd: int, address: tuple[Any, ...]) -> None:
        try:
            await self._handshake(fd, address)
        finally:
            self._handshakes -= 1
            self.port.start()

    @property
    def _handshake_timeout_s(self) -> float:
        return self._inbound.service.settings.handshake_timeout_ms / 1000 or HANDSHAKE_TIMEOUT_S

    async def _handshake(self, fd: int, peername: tuple[Any, ...]) -> None:
        address = f"{peername[0]}:{peername[1]}"
        material = self._config.material
        if material is None:
            os.close(fd)
            self._failed(address, "not-ready", "no certificate yet")
            return
        caller = InboundPeerChannel(self)
        me = self._config.self
        speaks_http2 = me is not None and me.protocol in HTTP2_PROTOCOLS
        try:
            context = (material.server_http2 if speaks_http2 else material.server).current()
        except OSError as error:
            os.close(fd)
            self._failed(address, "no-context", f"cannot create a TLS context: {error}")
            return
        transport = TlsTransport(self._poller, caller, context, server=True)
        dialed_port = self._redirected_from(fd, peername)
        try:
            transport.accepted(fd, peername)
            async with asyncio.timeout(self._handshake_timeout_s):
                await transport.handshake()
        except (ssl.SSLError, OSError) as error:
            self._failed(address, *explain_handshake_failure(error))
            if dialed_port:
                self.on_rejected(peername[0], dialed_port)
            return
        source = ""
        try:
            handshake = material.identify(handshake_result(transport.get_extra_info("ssl_object")))
            source = handshake.identity.name
            handshake = self._checked(handshake)
        except BadCertificate as error:
            transport.abort()
            self._failed(address, error.cause, str(error), source)
            return
        self._metrics.count(
            "lictor_handshakes_total", direction="inbound", resumed="yes" if handshake.resumed else "no"
        )
        if handshake.alpn == ALPN:
            self._start_session(caller, handshake, address)
        elif not caller.lost:
            self.callers[caller] = handshake
            if handshake.alpn and self._inbound.deny_requests(caller, handshake.identity):
                caller.start_forwarding()
                return
            caller.call = self._inbound.admit_connection(caller, handshake.identity, handshake.sha256)
            if caller.call is not None:
                caller.start_forwarding()

    def _redirected_from(self, fd: int, peername: tuple[Any, ...]) -> int:
        """Return the port that a connection was addressed to; 0 if that was the mesh port."""
        me = self._config.self
        if me is None or not self._config.destinations.config.outbound_port:
            return 0
        try:
            port = original_destination(fd, peername)[1]
        except OSError:
            return 0
        return 0 if port in (me.bind_port, me.public_port) else port

    def _start_session(self, caller: InboundPeerChannel, handshake: HandshakeResult, address: str) -> None:
        session = MuxSession(
            identity=handshake.identity,
            name=f"{handshake.identity.name} ({handshake.identity.instance}) from {address}",
            acceptor=self._inbound.admit_stream,
            on_lost=lambda session, _: self.sessions.pop(session, None) and None,
            max_streams=MAX_STREAMS,
            memory=self._memory,
            poller=self._poller,
            certificate_sha256=handshake.sha256,
        )
        self.sessions[session] = handshake
        caller.hand_over_to(session)
        if self._config.material is not None:  # it may have been renewed during the handshake
            session.core.send_proof(self._config.material.renewal_proof(handshake))
        if self._closed and not session.closed:  # draining began meanwhile: tell the peer right away
            session.close(frames.DRAINING, "sidecar is draining", self._replaced)
        self._metrics.count("lictor_sessions_opened_total", direction="inbound")

    def _failed(self, address: str, cause: str, text: str, source: str = "") -> None:
        """Count and log a failed handshake.

        ``source``: the service in the peer's verified certificate; empty if there is none.
        """
        me = self._config.self
        if source and source not in self._failed_sources:
            if len(self._failed_sources) >= SOURCES_MAX:
                source = "other"
            else:
                self._failed_sources.add(source)
        pair = {"source": source, "destination": me.service if me is not None else ""}
        self._metrics.count("lictor_handshake_failures_total", direction="inbound", **pair, cause=cause)
        line = f"mesh listener closed a connection from {address}: {text}"
        if cause == "closed":  # `lictor check` and monitoring probes disconnect like this
            log.debug("%s", line)
        else:
            self._log.warning(line)

    def _checked(self, handshake: HandshakeResult) -> HandshakeResult:
        """Return a handshake with its expiry. Raises :class:`BadCertificate` unless the peer may connect.

        A resumed handshake proves only what was true at the original handshake, so everything is checked again.
        """
        if (failure := self._peer_error(handshake)) is not None:
            raise failure
        material = self._config.material
        assert material is not None
        return handshake._replace(expires_s=material.check_trusted(handshake, time.time()).until_s)

    def _peer_error(self, handshake: HandshakeResult, proof: bytes = b"") -> BadCertificate | None:
        """Return the reason to disconnect an established peer, if there is one."""
        config = self._config
        me, material = config.self, config.material
        if me is None or material is None or config.revocations is None:
            return BadCertificate("not-ready", "sidecar has no configuration yet")
        return material.peer_error(handshake, me.trust_domain, config.revoked, proof)

    # Renewal, revocation and shutdown

    def prove_certificate(self) -> None:
        """Prove our current certificate on the sessions that were opened with an earlier one."""
        if (material := self._config.material) is not None:
            for session, handshake in self.sessions.items():
                session.core.send_proof(material.renewal_proof(handshake))

    def tick(self, now: float, *, sweep: bool) -> None:
        """Follow our own certificate, and retire the peers that could have renewed theirs. Called every second."""
        material = self._config.material
        if material is None:
            return
        has_advanced = self._ca_progress.observe(issue_time_s(material.not_before_s, material.not_after_s), now)
        if has_advanced or sweep:
            self._retire_expired(self._ca_progress.worked_at_s)

    def _retire_expired(self, before_s: float) -> None:
        """Take no more calls or requests from peers whose certificates expired before a time. Open ones continue.

        Our own certificate proves nothing about another cluster's CA, so that cluster must be known to work too.
        """
        peers = (*self.sessions.values(), *self.callers.values())
        working = {"", *(row.cluster for row in self._config.linked_trust if row.is_working)}
        expired = {peer.sha256 for peer in peers if peer.expires_s < before_s and peer.identity.cluster in working}
        for session in list(self.sessions):
            if session.certificate_sha256 in expired and not session.core.draining:
                log.info("session with %s takes no more calls: its certificate has expired", session.name)
                session.close(frames.NORMAL, "the caller's certificate has expired")
        if expired:
            self._inbound.retire_http(expired, self._expired)
        self._expired = expired

    def recheck(self) -> None:
        """Close the sessions and calls that are no longer trusted, and invalidate all resumable TLS sessions."""
        if self._config.material is not None:
            self._config.material.invalidate_sessions()
        for session, handshake in list(self.sessions.items()):
            if failure := self._peer_error(handshake, session.core.peer_proof):
                self._metrics.count("lictor_cut_total", direction="inbound", reason=failure.cause)
                self._log.warning(f"session with {session.name} ended: {failure}")
                session.kill(StreamClosed(str(failure)), frames.REVOKED)
        for caller, handshake in list(self.callers.items()):
            if failure := self._peer_error(handshake):
                self._metrics.count("lictor_cut_total", direction="inbound", reason=failure.cause)
                if caller.call is not None:
                    caller.call.terminate(frames.REVOKED, str(failure))
                else:
                    caller.abort()

    def drain(self, reason: str, *, replaced: bool = False) -> None:
        """Stop accepting connections and streams; calls in flight continue.

        ``replaced``: still serve the streams that peers open before they see the GOAWAY, because there may be no
        other instance.
        """
        self._closed, self._replaced = True, replaced
        self.port.close()
        for session in list(self.sessions):
            session.close(frames.DRAINING, reason, replaced)

    @property
    def drain_acknowledged(self) -> bool:
        """Whether every peer has acknowledged the GOAWAY, and no handshake is in progress."""
        return not self._handshakes and all(session.core.goaway_acknowledged for session in self.sessions)

    def close(self) -> None:
        """Close everything immediately."""
        self._closed = True
        self.port.close()
        for session in list(self.sessions):
            session.kill(StreamClosed("the sidecar is stopping"))
        for caller in list(self.callers):
            caller.abort()
