"""TLS contexts of a running node, the identity of its peers, and the files of a TLS directory.

:mod:`node.security.tls.certificates` issues certificates. It is a separate module because it imports the cryptography
package, which costs 7 MiB that an agent without a sidecar does not need.
"""

import ssl
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from node.config.settings import ROLES, name_problem
from node.errors import PkiError
from node.host.paths import is_file
from node.security.tls.pem_files import read_key_pair, trust_file
from node.security.tls.validity import defer_date_checks, require_unexpired
from node.security.tls.wrong_datacenter import wrong_datacenter
from raftstate.model.levels import RAFT_PROTOCOLS
from raftstate.model.rows.hosts import host_id_of
from raftstate.transport.notice_link import ALPN_NOTICES
lazy from node.security.ca.key_ring import KEY_BYTES

ALPN_RAFT = "lictor-raft/1"
ALPN_RPC = "lictor-rpc/1"
ALPN_RPC_PACED = "lictor-rpc/2"
"""RPC with flow control (`node.backend.rpc.pacing`). Client agents offer it beside `ALPN_RPC`."""
ALPN_PEER = "lictor-peer/1"
"""An extra ALPN value that servers offer. It is never selected, but puts them in the servers' handshake queue."""
ALPN_PROBE = "lictor-probe/1"
"""An extra ALPN value, which is never selected; see `node.backend.rpc.server_probe`."""
NOTICE_PROTOCOLS = (ALPN_NOTICES, ALPN_RPC, ALPN_PEER)
"""What a link for stall notices offers."""
ALPN_CLUSTER = "lictor-cluster/"
"""Prefix of an ALPN value that carries the node's cluster ID. It is never selected; a server of another cluster
rejects the connection."""
ALPN_JOIN = "lictor-join/1"
"""Used by hosts that have a join token but no certificate yet."""
ALPN_RENEWAL = "lictor-renewal/1"
"""Used by client agents whose certificates have expired. They can only ask for a new one."""
ALPN_LINK = "lictor-link/1"
"""RPC between the servers of two clusters."""
ALPN_LINK_FROM = "lictor-link-from/"
"""Prefix of an ALPN value with the caller's ``DATACENTER/CLUSTER_ID``. It is never selected, but determines the CAs
that verify the caller."""
PEERING_ORIGIN = "peering:"
"""Follows `ALPN_LINK_FROM` if the caller is a peer, and is followed by the ID of the peering."""
REVERSE_SUFFIX = "/reverse"
"""Ends the `ALPN_LINK_FROM` value of a connection on which the side that accepts it sends the requests."""


@dataclass(frozen=True)
class Peer:
    """The node at the other end of a verified connection."""

    node: str
    role: str
    datacenter: str
    host_id: str = field(default="", compare=False)
    """See `raftstate.model.rows.hosts`."""
    expires_at: int = field(default=0, compare=False)
    """The end of its certificate, in seconds since the epoch."""


class TlsFiles(msgspec.Struct, frozen=True):
    """The files of one TLS directory."""

    directory: Path

    @property
    def ca(self) -> Path:
        return self.directory / "ca.pem"

    @property
    def ca_key(self) -> Path:
        return self.directory / "ca-key.pem"

    @property
    def cluster_key(self) -> Path:
        return self.directory / "cluster.key"

    @property
    def restore_pending(self) -> Path:
        """Exists while a new server has a lost cluster's keys, but not yet its state."""
        return self.directory / "restore-pending"

    @property
    def secured(self) -> Path:
        """Exists on a client agent whose servers have run ``lictor secure``: ``encrypt`` identifies no server."""
        return self.directory / "secured"

    @property
    def join_key(self) -> Path:
        """On the servers of a cluster that was bootstrapped with Consul's TLS certificates: a random key that
        protects the node CA and the join tokens, because the cluster key derives from ``encrypt``."""
        return self.directory / "join.key"

    def members(self, server: str) -> Path:
        """The members that a server last saw; see `node.server.membership.remembered_members`."""
        return self.directory / f"{server}-members.json"

    def lineage(self, client: str) -> Path:
        """Return the file in which a client agent remembers its cluster. A new identity thus starts without one."""
        return self.directory / f"{client}-lineage.json"

    def cert(self, node: str) -> Path:
        return self.directory / f"{node}.pem"

    def key(self, node: str) -> Path:
        return self.directory / f"{node}-key.pem"


def load_cluster_key(path: Path) -> bytes:
    """Read the key ring. Raises PkiError if it is missing, has the wrong size, or is readable by others."""
    require_private_file(path)
    try:
        key = path.read_bytes()
    except OSError as error:
        advice = "copy it from another server. For a new cluster, create it with lictor tls ca create"
        raise PkiError(f"cluster key {path} cannot be read ({error.strerror}): {advice}") from None
    if not key or len(key) % KEY_BYTES:
        raise PkiError(f"cluster key {path} must hold {KEY_BYTES} bytes per key: copy it from another server")
    return key


def require_private_file(path: Path) -> None:
    """Raise PkiError if a secret file is readable by anyone but its owner. A missing file is not an error here."""
    try:
        mode = path.stat().st_mode & 0o777
    except OSError:
        return  # the caller reads the file next, and reports that it is missing
    if mode & 0o077:
        raise PkiError(
            f"{path} can be read by others (mode {mode:04o}): run chmod 600 on it, and replace it if it leaked"
        )


def _context(purpose: int, files: TlsFiles, node: str, alpn: list[str], trusted: str = "") -> ssl.SSLContext:
    context = ssl.SSLContext(purpose)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # `peer_of` checks the names, which are roles and nodes
    context.verify_mode = ssl.CERT_REQUIRED
    defer_date_checks(context)  # to `peer_of`
    context.set_alpn_protocols(alpn)
    require_private_file(files.key(node))
    for path in (files.ca, files.cert(node), files.key(node)):
        if not is_file(path):
            raise PkiError(
                f"{path} is missing: check tls_dir, and that its disk is mounted. If this node has no certificate, "
                f"run `lictor tls cert create -node {node}` and copy the files here"
            )
    if trusted:
        context.load_verify_locations(cadata=trusted)
    else:
        trust_file(context, files.ca)
    read_key_pair(files.cert(node), files.key(node)).load_into(context)
    return context


def server_context(files: TlsFiles, node: str) -> ssl.SSLContext:
    """TLS 1.3, client certificate required; offers raft and RPC."""
    protocols = [*RAFT_PROTOCOLS, ALPN_NOTICES, ALPN_RPC_PACED, ALPN_RPC, ALPN_RENEWAL]
    context = _context(ssl.PROTOCOL_TLS_SERVER, files, node, protocols)
    context.num_tickets = 0  # no resumption: every connection must present its certificate
    return context


def joining_context(files: TlsFiles, node: str) -> ssl.SSLContext:
    """TLS 1.3 for hosts without a certificate; offers only the join protocol."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, files, node, [ALPN_JOIN])
    context.verify_mode = ssl.CERT_NONE
    context.num_tickets = 0
    return context


def client_context(files: TlsFiles, node: str, *alpn: str) -> ssl.SSLContext:
    """TLS 1.3 with this node's certificate, for one protocol or several versions of it."""
    return _context(ssl.PROTOCOL_TLS_CLIENT, files, node, [*alpn])


def link_context(files: TlsFiles, node: str, trusted: str, alpn: list[str], *, incoming: bool) -> ssl.SSLContext:
    """TLS 1.3 with this node's certificate that trusts only another cluster's CAs, given as PEM. Raises PkiError."""
    if not trusted:
        raise PkiError("it has no node CA")
    try:
        context = _context(
            ssl.PROTOCOL_TLS_SERVER if incoming else ssl.PROTOCOL_TLS_CLIENT, files, node, alpn, trusted
        )
    except (ssl.SSLError, TypeError) as error:
        raise PkiError(f"its node CA cannot be read: {error}") from None
    if incoming:
        context.num_tickets = 0
    return context


def link_origin(protocols: Iterable[str]) -> str:
    """Return the ``DATACENTER/CLUSTER_ID`` among a client's ALPN values; empty if there is none."""
    return next((name.removeprefix(ALPN_LINK_FROM) for name in protocols if name.startswith(ALPN_LINK_FROM)), "")


def offer_protocols(context: ssl.SSLContext, protocols: Iterable[str], cluster_id: str) -> None:
    """Set the ALPN values for new connections: these protocols, and the cluster ID if it is known."""
    context.set_alpn_protocols([*protocols, *([ALPN_CLUSTER + cluster_id] if cluster_id else [])])


def cluster_offered(protocols: Iterable[str]) -> str:
    """Return the cluster ID among a client's ALPN values; empty if there is none."""
    return next((name.removeprefix(ALPN_CLUSTER) for name in protocols if name.startswith(ALPN_CLUSTER)), "")


def peer_of(ssl_object: Any, datacenter: str) -> Peer:
    """Return the node named in a verified peer certificate. Raises PkiError unless it is a node of `datacenter`."""
    peer = named_peer(ssl_object, datacenter)
    require_unexpired(ssl_object)
    return peer


def named_peer(ssl_object: Any, datacenter: str) -> Peer:
    """Like `peer_of`, but the certificate may have expired."""
    certificate = ssl_object.getpeercert() or {}
    names = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]
    for role in ROLES:
        suffix = f".{role}.{datacenter}.lictor"
        nodes = [name[: -len(suffix)] for name in names if name.endswith(suffix)]
        if f"{role}.{datacenter}.lictor" in names and len(nodes) == 1 and not name_problem(nodes[0]):
            if len(names) != 2:
                break
            host_id = host_id_of(int(certificate.get("serialNumber", "0"), 16))
            return Peer(nodes[0], role, datacenter, host_id, int(ssl.cert_time_to_seconds(certificate["notAfter"])))
    # The message does not advise a new certificate: the connection may have reached the wrong datacenter.
    raise PkiError(
        f"peer certificate is for {names or 'nobody'}, not for a single node of datacenter {datacenter!r}"
    ) from wrong_datacenter(names, datacenter)
