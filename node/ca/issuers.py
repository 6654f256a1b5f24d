"""The request that an external CA signs for a root, and the checks of the chain that it returns.

The external CA certifies the root's subject and key. The mesh keeps trusting the self-signed root, and verifiers
outside the mesh build a path from the same leaves through this chain.
"""

from __future__ import annotations

import datetime
import ssl
from contextlib import suppress

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from node.ca.policy import LeafPlan
from node.ca.signing import Signer, new_key, sign_leaf
from node.errors import Refused
from node.host.x509 import key_pem, new_serial
from proxy.net.memory_file import memory_file
from raftstate.model.identity import SpiffeId

Chain = list[x509.Certificate]
CERTIFICATES_MAX = 8
WARNING_PERIOD = datetime.timedelta(days=30)
"""Having a root signed by hand can take weeks."""


class SubjectChanged(Refused):
    """The issuer has changed the subject, so the root's leaves do not name the new certificate as their issuer."""


def create_csr(signer: Signer) -> str:
    """Return a CSR in PEM for a root's subject, key and extensions."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(signer.certificate.subject)
    for extension in signer.certificate.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    return builder.sign(signer.key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def parse_chain(pem: str) -> Chain:
    """Return the distinct certificates in a PEM text. Raises Refused."""
    try:
        chain = list(dict.fromkeys(x509.load_pem_x509_certificates(pem.encode())))
        for certificate in chain:  # these are parsed on first use
            _ = certificate.subject, certificate.issuer, certificate.public_key()
    except (ValueError, x509.InvalidVersion, UnsupportedAlgorithm):
        raise Refused("the chain must consist of certificates in PEM format") from None
    if len(chain) > CERTIFICATES_MAX:
        raise Refused(f"the chain has more than {CERTIFICATES_MAX} certificates")
    return chain


def path_from(signer: Signer, certificates: Chain) -> Chain:
    """Return the certificate for a root's key, followed by its issuers in order; empty if there is none."""
    key = signer.key.public_key()
    path = [item for item in certificates if item.public_key() == key and item.issuer != item.subject][:1]
    while path and (issuers := [item for item in certificates if item not in path and _issued(item, path[-1])]):
        path.append(issuers[0])
    return path


def _issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def adoptable_subject(signer: Signer, path: Chain) -> x509.Name:
    """Return the subject that the issuer gave to a root that is not in use yet. Raises Refused.

    Issuers add attributes, and choose their own string types. The common name must stay, as it tells roots apart.
    """
    wanted, issued = (
        [item.value for item in name.get_attributes_for_oid(NameOID.COMMON_NAME)]
        for name in (signer.certificate.subject, path[0].subject)
    )
    if issued != wanted:
        raise Refused(f"the issuer must keep the request's common name, {wanted[0]!r}: have it signed again")
    return path[0].subject


def verified_chain(signer: Signer, path: Chain, identity: SpiffeId, now: datetime.datetime) -> str:
    """Return a path in PEM, if a trial leaf of the root verifies against its last certificate. Raises Refused."""
    # Go compares names byte by byte, so it rejects even another string type, which OpenSSL accepts.
    if path[0].subject.public_bytes() != signer.certificate.subject.public_bytes():
        raise SubjectChanged(
            f"the issuer has changed or re-encoded the subject, to {path[0].subject.rfc4514_string()!r}. A new root "
            "can adopt that: have the request of `lictor ca csr -next` signed"
        )
    if len(path) == 1:
        raise Refused(
            f"the chain lacks the certificate of its issuer, {path[0].issuer.rfc4514_string()!r}: append it"
        )
    key, pems = new_key(), [item.public_bytes(Encoding.PEM).decode() for item in path]
    leaf = sign_leaf(LeafPlan(key.public_key(), identity, ""), signer, now=now, ttl_s=60.0, serial=new_serial(""))
    try:
        _handshake(key_pem(key) + "".join((leaf, *pems[:-1])).encode(), pems[-1])
    except ssl.SSLError as error:
        raise Refused(
            f"a trial certificate for {identity.uri()} does not verify against this chain "
            f"({getattr(error, 'verify_message', None) or error.reason}): the issuer must sign a CA certificate that "
            "is valid now, keeps the request's key identifier, and allows this name for TLS clients and servers"
        ) from None
    return "".join(pems)


def _handshake(identity: bytes, anchor: str) -> None:
    """Run a mutual TLS handshake in memory, in which both sides present this key and chain. Raises SSLError."""
    sides, forward, back = [], ssl.MemoryBIO(), ssl.MemoryBIO()
    for protocol, pipes in ((ssl.PROTOCOL_TLS_CLIENT, (back, forward)), (ssl.PROTOCOL_TLS_SERVER, (forward, back))):
        context = ssl.SSLContext(protocol)
        context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_verify_locations(cadata=anchor)
        with memory_file(identity) as file:
            context.load_cert_chain(file)
        sides.append(context.wrap_bio(*pipes, server_side=protocol == ssl.PROTOCOL_TLS_SERVER))
    for side in sides:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    for side in sides:
        side.do_handshake()


def half_life(chain: Chain) -> datetime.datetime:
    """Return the middle between the start of the first certificate and the earliest expiry."""
    start, end = chain[0].not_valid_before_utc, min(item.not_valid_after_utc for item in chain)
    return start + (end - start) / 2


def warning_time(certificate: x509.Certificate) -> datetime.datetime:
    """Return when to warn of a certificate's expiry: `WARNING_PERIOD` before, or for its last third if shorter."""
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return end - min(WARNING_PERIOD, (end - start) / 3)
