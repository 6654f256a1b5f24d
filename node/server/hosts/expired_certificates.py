"""Renews a client agent's latest certificate after it has expired. See `raftstate.state.host_certificates`.

Servers need none of this: they have the node CA's key, and issue their own certificates.
"""

import asyncio
import logging
from functools import partial

from node.backend.protocol.callers import AGENT, ActingFor, Caller
from node.backend.protocol.wire import CERTIFICATE, CertificateRequest, decode, encode
from node.backend.rpc.methods import Call, Methods
from node.config.settings import CLIENT
from node.errors import NodeError, Refused
from node.observability.audit_log.events import Events
from node.security.tls.contexts import Peer
from node.server.backend.backend import ServerBackend
from node.server.hosts.node_certificates import NO_KEY, NodeCertificates
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.reason_codes import NOT_ADMITTED
from raftstate.state.commands import RecordCertificate, RenewExpiredCertificate
from raftstate.state.host_certificates import is_recorded, renewal_problem
from raftstate.state.store import Store

log = logging.getLogger("lictor.certificates")

RETRY_S = 2.0
REJOIN = "Join this host again: lictor setup join -rejoin -token-file FILE"


class ExpiredCertificates:
    """One server's part."""

    def __init__(self, backend: ServerBackend, certificates: NodeCertificates, events: Events) -> None:
        self._backend = backend
        self._certificates = certificates
        self._events = events
        self._unrecorded: dict[RecordCertificate, None] = {}
        self._has_work = asyncio.Event()

    @property
    def _store(self) -> Store:
        return self._backend.replica.machine.store

    def note_use(self, peer: Peer) -> None:
        """Note the certificate with which a node has connected."""
        if peer.role == CLIENT and not is_recorded(self._store, peer.host_id, peer.expires_at):
            self._unrecorded[RecordCertificate(peer.host_id, peer.node, peer.expires_at)] = None
            self._has_work.set()

    async def record_uses(self) -> None:
        """Write what `note_use` has noted, one certificate at a time. Runs forever."""
        for _ in rounds():
            await self._has_work.wait()
            command = next(iter(self._unrecorded))
            try:
                if not is_recorded(self._store, command.id, command.expires_at):
                    await self._backend.apply(command)
            except NodeError, RaftError:
                await asyncio.sleep(RETRY_S)
                continue
            del self._unrecorded[command]
            if not self._unrecorded:
                self._has_work.clear()

    def methods(self, issuer: str) -> Methods:
        """Return the methods for a node whose certificate is from this CA."""
        methods = Methods()
        methods.add(CERTIFICATE, partial(self._renew, issuer))
        return methods

    async def _renew(self, issuer: str, call: Call) -> bytes:
        peer = call.peer
        request = decode(call.body, CertificateRequest)
        command = RenewExpiredCertificate(peer.host_id, peer.node, peer.expires_at)
        caller = Caller(AGENT, peer.node)
        with self._events.authorizing(caller, type(command).__name__):
            self._check(peer, issuer, command)  # a host that keeps asking in vain must not fill the Raft log
        with ActingFor(caller):
            (await self._backend.apply(command)).unwrap()
        self._check(peer, issuer, command)  # this server may only now have learned of a leak
        issued = self._certificates.issue(request.csr_pem, peer.node, CLIENT, peer.host_id, peer.expires_at)
        log.warning("node CA: renewed the expired certificate of %s", peer.node)
        return encode(issued)

    def _check(self, peer: Peer, issuer: str, command: RenewExpiredCertificate) -> None:
        """Raise Refused unless this server's state allows the renewal."""
        ca = self._certificates.ca()
        if ca is None:
            raise Refused(NO_KEY, http_status=409)
        if peer.role != CLIENT:
            problem = "it is a server's certificate"
        elif not ca.vouches_for(issuer):
            problem = "its CA has leaked, or was dropped"
        else:
            problem = renewal_problem(self._store, command)
        if problem:
            raise Refused(f"the servers refuse, because {problem}. {REJOIN}", reason=NOT_ADMITTED, http_status=403)
