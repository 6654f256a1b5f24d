"""The mesh's TLS contexts, built from a certificate and a trust bundle, and the result of a handshake.

Only TLS 1.3 is used, with certificates on both sides. Sessions may be resumed (:mod:`proxy.identity.resumption`), but
only with the context that created them. A resumed session has the identity of its full handshake, which is verified
again. There is no early data (0-RTT): Python's ssl module cannot send it, and a context accepts none by default.
During a migration from Consul, listeners also accept TLS 1.2.

:class:`TlsMaterial` is immutable. After a certificate or bundle change, the proxy creates a new one for future
handshakes; existing connections are unaffected.
"""

import hashlib
import math
import ssl
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from proxy.errors import BadCertificate, BadConfiguration
from proxy.identity.key_exchange import restrict_groups
from proxy.identity.peer import Revoked, TrustBundle, Validity, check_peer, check_trusted, identity_of
from proxy.identity.renewal import Prover, proven_identity
from proxy.identity.resumption import ServerContext
from proxy.identity.trust_domains import TrustDomains
from proxy.mux import ALPN
from proxy.net.memory_file import memory_file
from raftstate.model.rows.certificates import Leaf
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.values.clusters import describe_cluster
from raftstate.model.values.ecdh_curves import DEFAULT_CURVES, EcdhCurves
from raftstate.model.values.identity import Identity

_CLIENT_ALPN: Final = {
    (True, False): (ALPN,),
    (True, True): (ALPN, "h2"),
    (False, False): (),
    (False, True): ("h2",),
}
"""The ALPN protocols that each context in :attr:`TlsMaterial.clients` offers, under the same keys."""


class TlsMaterial(NamedTuple):
    """Contexts for both directions, the trust bundles, and our own identity."""

    server: ServerContext
    server_http2: ServerContext
    """Like ``server``, but for an app that speaks HTTP/2: it also offers ``h2`` to non-Lictor peers."""
    clients: Mapping[tuple[bool, bool], ssl.SSLContext]
    """Keyed by whether to offer Lictor's multiplexing protocol (mux) in ALPN, and whether to offer HTTP/2."""
    domains: TrustDomains
    identity: Identity
    not_after_s: float
    """Unix time at which the certificate expires."""
    not_before_s: float
    """Unix time from which the certificate is valid. It is backdated to allow for clock skew."""
    prover: Prover

    def client_for(self, *, mux: bool, http2: bool) -> ssl.SSLContext:
        """Return the client context with these application protocols."""
        return self.clients[mux, http2]

    def identify(self, handshake: HandshakeResult) -> HandshakeResult:
        """Return the result with our certificate, and the linked cluster that the peer's names, if it names one."""
        return handshake._replace(
            identity=self.domains.attribute(handshake.identity), own_der=self.prover.chain_der[0]
        )

    def renewal_proof(self, handshake: HandshakeResult) -> bytes:
        """Return the proof of our certificate for a session; empty if its peer needs or understands none."""
        if handshake.alpn != ALPN or handshake.own_der == self.prover.chain_der[0]:
            return b""
        return self.prover.prove(handshake.own_der, handshake.chain_der[0])

    def check_trusted(self, handshake: HandshakeResult, now_s: float) -> Validity:
        """Verify the peer's chain against the roots of its own cluster. Raises :class:`BadCertificate`."""
        return check_trusted(handshake.chain_der, self.domains.bundle_for(handshake.identity), now_s)

    def peer_error(
        self, handshake: HandshakeResult, trust_domain: str, revoked: Revoked, proof: bytes = b""
    ) -> BadCertificate | None:
        """Return why a connection with this peer must be closed; None if it may continue.

        ``proof``: the peer's latest :meth:`renewal_proof`, which counts once the handshake's root is not trusted.
        """
        if reason := revoked.reason(self.identity):
            return BadCertificate("revoked", f"our own {reason}")
        identity = handshake.identity
        if identity.cluster and self.domains.cluster_of(identity) != identity.cluster:
            return BadCertificate("trust-domain", f"the link to {describe_cluster(identity.cluster)} was removed")
        bundle = self.domains.bundle_for(identity)
        try:
            check_peer(identity, trust_domain, revoked)
            if not bundle.trusts_chain(handshake.chain_der):
                renewed = proven_identity(proof, handshake.chain_der[0], handshake.own_der, bundle)
                check_peer(self.domains.attribute(renewed), trust_domain, revoked)
        except BadCertificate as error:
            return error
        return None

    def invalidate_sessions(self) -> None:
        """Invalidate all sessions that peers could resume."""
        self.server.invalidate()
        self.server_http2.invalidate()


class HandshakeResult(NamedTuple):
    """The peer's identity and the other results of a handshake."""

    identity: Identity
    chain_der: tuple[bytes, ...]
    """The peer's certificate and intermediates."""
    alpn: str
    """Negotiated application protocol (ALPN); empty without one."""
    resumed: bool = False
    """Whether the session was resumed, so that the chain comes from an earlier handshake."""
    own_der: bytes = b""
    """The certificate that we presented."""
    expires_s: float = math.inf
    """On the accepting side: the Unix time at which the peer's chain expires."""

    @property
    def sha256(self) -> str:
        """SHA-256 of the certificate in hexadecimal: ``Hash`` of ``x-forwarded-client-cert``."""
        return hashlib.sha256(self.chain_der[0]).hexdigest()


def build_material(
    leaf: Leaf,
    roots_pem: Sequence[str],
    linked: Sequence[LinkedTrust] = (),
    *,
    accepts_tls_1_2: bool = False,
    curves: EcdhCurves = DEFAULT_CURVES,
) -> TlsMaterial:
    """Create the contexts. Raises :class:`BadConfiguration` naming the invalid part."""
    try:
        certificate = x509.load_pem_x509_certificate(leaf.cert_pem.encode())
        identity = identity_of(ssl.PEM_cert_to_DER_cert(_first_certificate(leaf.cert_pem)))
    except (ValueError, BadCertificate) as error:
        raise BadConfiguration(f"the leaf certificate cannot be used: {error}") from error
    try:
        bundle = TrustBundle(roots_pem)
    except ValueError as error:
        raise BadConfiguration(f"the trust bundle cannot be used: {error}") from error
    if not len(bundle):
        raise BadConfiguration("the trust bundle is empty; the cluster has no certificate authority yet")
    leaf = msgspec.structs.replace(leaf, cert_pem=presented_chain(leaf.cert_pem, bundle))
    domains = TrustDomains(bundle, linked)
    roots_pem = (*roots_pem, *domains.linked_roots)
    try:
        server = ServerContext(
            partial(_server_context, leaf, roots_pem, (ALPN, "http/1.1"), accepts_tls_1_2, curves.incoming)
        )
        server_http2 = ServerContext(
            partial(_server_context, leaf, roots_pem, (ALPN, "h2", "http/1.1"), accepts_tls_1_2, curves.incoming)
        )
        with memory_file(_pem(leaf)) as path:
            clients = {
                key: _context(ssl.PROTOCOL_TLS_CLIENT, path, roots_pem, alpn, curves.outgoing)
                for key, alpn in _CLIENT_ALPN.items()
            }
    except (ssl.SSLError, ValueError) as error:
        raise BadConfiguration(f"the leaf or its key cannot be used: {error}") from error
    lifetime = certificate.not_valid_after_utc.timestamp(), certificate.not_valid_before_utc.timestamp()
    return TlsMaterial(server, server_http2, clients, domains, identity, *lifetime, Prover(leaf))


def presented_chain(chain_pem: str, bundle: TrustBundle) -> str:
    """Return the chain to present as PEM, appending the root to a lone certificate that the root issued.

    OpenSSL would send the same chain, but it would search the trusted roots and verify the chain in every handshake,
    which costs a tenth of the handshake's time.
    """
    certificates = x509.load_pem_x509_certificates(chain_pem.encode())
    root = bundle.issuer_of(certificates[0]) if len(certificates) == 1 else None
    return chain_pem if root is None else f"{chain_pem.rstrip()}\n{root.public_bytes(Encoding.PEM).decode()}"


def _server_context(
    leaf: Leaf, roots_pem: Sequence[str], alpn: Sequence[str], accepts_tls_1_2: bool, groups: Sequence[str]
) -> ssl.SSLContext:
    with memory_file(_pem(leaf)) as path:
        context = _context(ssl.PROTOCOL_TLS_SERVER, path, roots_pem, alpn, groups)
    if accepts_tls_1_2:
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION  # the peer's identity must not change
        context.set_ciphers("ECDHE+AESGCM:ECDHE+CHACHA20")
    return context


def _context(
    protocol: int, path: str, roots_pem: Sequence[str], alpn: Sequence[str], groups: Sequence[str]
) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the SPIFFE ID and instance are checked after the handshake
    context.verify_mode = ssl.CERT_REQUIRED
    context.options |= ssl.OP_NO_TICKET  # in TLS 1.3, this selects stateful tickets
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 1  # each resumed connection gets a new ticket
    _prefer_aes_128(context)
    if groups:
        restrict_groups(context, groups)
    context.load_verify_locations(cadata="\n".join(roots_pem))
    context.load_cert_chain(path)
    if alpn:
        context.set_alpn_protocols(list(alpn))
    return context


def _prefer_aes_128(context: ssl.SSLContext) -> None:
    """Prefer AES-128 among the cipher suites that OpenSSL's configuration allows.

    It uses less CPU than AES-256, OpenSSL's default.
    """
    suites = [cipher["name"] for cipher in context.get_ciphers() if cipher["protocol"] == "TLSv1.3"]
    context.set_ciphersuites(":".join(sorted(suites, key=lambda name: "AES_128_GCM" not in name)))


def handshake_result(
    ssl_object: ssl.SSLObject | ssl.SSLSocket, original_chain: Sequence[bytes] = ()
) -> HandshakeResult:
    """Return the result of a finished handshake. Raises :class:`BadCertificate`.

    ``original_chain`` is the chain from a resumed session's full handshake. OpenSSL keeps the certificate, but a
    client session that Python has copied lacks the intermediates.
    """
    der = ssl_object.getpeercert(binary_form=True)
    if not der:
        raise BadCertificate("no-certificate", "peer presented no certificate")
    resumed = bool(ssl_object.session_reused)
    if resumed and original_chain:
        if original_chain[0] != der:
            raise BadCertificate("wrong-identity", "the resumed session is not the one that was offered")
        chain = tuple(original_chain)
    else:
        chain = (der, *ssl_object.get_unverified_chain()[1:])
    return HandshakeResult(identity_of(der), chain, ssl_object.selected_alpn_protocol() or "", resumed)


_CAUSES_BY_OPENSSL_REASON = (
    ("HTTP_REQUEST", "plain-text", "plain-text HTTP, not TLS"),
    ("WRONG_VERSION_NUMBER", "plain-text", "not TLS"),
    ("RECORD_LAYER_FAILURE", "plain-text", "not TLS"),
    ("UNSUPPORTED_PROTOCOL", "tls-version", "TLS older than 1.3"),
    ("NO_PROTOCOLS_AVAILABLE", "tls-version", "TLS older than 1.3"),
    ("PROTOCOL_VERSION", "tls-version", "no common TLS version"),
    ("PEER_DID_NOT_RETURN_A_CERTIFICATE", "no-certificate", "peer presented no certificate"),
    ("CERTIFICATE_REQUIRED", "peer-rejects-us", "peer requires a certificate"),
    ("UNKNOWN_CA", "peer-rejects-us", "peer does not trust our certificate authority"),
    ("ALERT", "peer-rejects-us", "peer ended the handshake"),
    ("UNEXPECTED_EOF", "closed", "peer closed the connection during the handshake"),
)


def explain_handshake_failure(error: BaseException) -> tuple[str, str]:
    """Return a metric label and a message for a failed handshake."""
    if isinstance(error, BadCertificate):
        return error.cause, str(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        label = "expired-certificate" if error.verify_code == 10 else "untrusted-certificate"
        return label, f"peer's certificate is not acceptable: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        reason = str(error.reason or error)
        for part, label, text in _CAUSES_BY_OPENSSL_REASON:
            if part in reason:
                return label, f"{text} ({reason})"
        return "tls", f"TLS error ({reason})"
    if isinstance(error, TimeoutError):
        return "timeout", "handshake took too long"
    if isinstance(error, ConnectionError | EOFError | OSError):
        return "closed", f"connection was lost during the handshake ({error or type(error).__name__})"
    return "other", repr(error)


def _first_certificate(pem: str) -> str:
    end = "-----END CERTIFICATE-----"
    return pem[pem.index("-----BEGIN CERTIFICATE-----") : pem.index(end) + len(end)] + "\n"


def _pem(leaf: Leaf) -> bytes:
    return f"{leaf.private_key_pem}\n{leaf.cert_pem}".encode()
