"""Extracts a peer's identity from its certificate, and checks that it is acceptable. Pure.

The TLS handshake has verified the chain. This module checks the rest: SPIFFE ID, instance, trust domain and
revocations.

Sources: SPIFFE X.509-SVID standard, sections 2 to 5 (exactly one URI SAN, no CA certificate). The instance ID in the
subject's UID is specific to Lictor.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.x509.oid import NameOID

from proxy.errors import BadCertificate
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.hosts import serial_pattern
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.values.clusters import describe_cluster, describe_service
from raftstate.model.values.identity import Identity, InvalidSpiffeId, SpiffeId

CHAINS_MAX: Final = 1024
"""Maximum number of cached chains per trust bundle, at 1 to 2 KiB each."""
NAME_CHARS_MAX: Final = 512
"""Limits the names that a peer's CA can get into logs and metrics."""
UNTRUSTED_ROOT: Final = "peer's root CA is not, or no longer, in the trust bundle of the cluster that it names"


class Validity(NamedTuple):
    """Validity period, in Unix time."""

    from_s: float
    until_s: float


@lru_cache(maxsize=1024)  # the same few peers connect repeatedly
def identity_of(der: bytes) -> Identity:
    """Return the identity in a certificate. Raises :class:`BadCertificate`."""
    try:
        certificate = x509.load_der_x509_certificate(der)
        san = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = san.get_values_for_type(x509.UniformResourceIdentifier)
        is_ca = _is_ca(certificate)
        uids = certificate.subject.get_attributes_for_oid(NameOID.USER_ID)
    except x509.ExtensionNotFound as error:
        raise BadCertificate("no-spiffe-id", "certificate has no SPIFFE id (no subject alternative name)") from error
    except (ValueError, x509.DuplicateExtension) as error:
        raise BadCertificate("malformed", f"certificate cannot be read: {error}") from error
    if is_ca:
        raise BadCertificate("not-a-leaf", "certificate is a CA certificate, not a workload certificate")
    if len(uris) != 1:
        raise BadCertificate(
            "no-spiffe-id", f"certificate has {len(uris)} URI names; a workload certificate must have exactly one"
        )
    try:
        spiffe = SpiffeId.parse(uris[0])
    except InvalidSpiffeId as error:
        raise BadCertificate("no-spiffe-id", str(error)) from error
    if len(uids) > 1:
        raise BadCertificate("malformed", "certificate names several instances (UID)")
    return Identity(
        service=spiffe.service,
        instance=str(uids[0].value) if uids else "",
        serial=format_serial(certificate.serial_number),
        trust_domain=spiffe.trust_domain,
        datacenter=spiffe.datacenter,
    )


def format_serial(number: int) -> str:
    """Return a serial number as Consul prints it: lower-case hex bytes joined by ``:``."""
    return number.to_bytes(max(1, (number.bit_length() + 7) // 8), "big").hex(":")


class Revoked:
    """The current revocations, indexed for a lookup in each handshake. A cluster revokes only its own identities."""

    def __init__(self, revocations: Iterable[Revocation] = (), linked: Iterable[LinkedTrust] = ()) -> None:
        self._linked = {row.cluster: Revoked(row.revocations) for row in linked}
        self._instances: dict[str, set[str]] = {}
        """By instance ID: the services for which it is revoked; ``""`` means all."""
        self._services: set[str] = set()
        self._serials: set[str] = set()
        for revocation in revocations:
            if revocation.kind == "instance":
                self._instances.setdefault(revocation.value, set()).add(revocation.service)
            elif revocation.kind == "service":
                self._services.add(revocation.value)
            elif revocation.kind == "serial":
                self._serials.add(revocation.value.lower())

    def reason(self, identity: Identity) -> str:
        """Return why an identity is revoked; empty if it is not."""
        if not identity.cluster:
            return self._own_reason(identity)
        linked = self._linked.get(identity.cluster)
        if linked is None:
            return f"the link to {describe_cluster(identity.cluster)} was removed"
        reason = linked._own_reason(identity)
        return f"{reason} in {describe_cluster(identity.cluster)}" if reason else ""

    def _own_reason(self, identity: Identity) -> str:
        if identity.service in self._services:
            return f"service {identity.service} is revoked"
        services = self._instances.get(identity.instance)
        if services and identity.instance and ("" in services or identity.service in services):
            return f"instance {identity.instance} of {identity.service} is revoked"
        if self._serials and (identity.serial in self._serials or serial_pattern(identity.serial) in self._serials):
            return f"certificate {identity.serial} of {identity.service} is revoked"
        return ""


def check_peer(identity: Identity, trust_domain: str, revoked: Revoked) -> None:
    """Raise :class:`BadCertificate` unless the identity is of this or a linked cluster, and not revoked."""
    if not identity.cluster and identity.trust_domain != trust_domain.lower():
        text = f"certificate belongs to trust domain {identity.trust_domain}, not {trust_domain}"
        raise BadCertificate("trust-domain", text)
    if identity.peer and not all(
        len(n) <= NAME_CHARS_MAX and n.isprintable() for n in (identity.service, identity.instance)
    ):
        raise BadCertificate("malformed", f"a certificate of peer {identity.peer} has an invalid name")
    if reason := revoked.reason(identity):
        raise BadCertificate("revoked", reason)


def check_expected(identity: Identity, service: str, instance: str, cluster: str = "") -> None:
    """Raise :class:`BadCertificate` if the certificate is not for the service, instance and cluster that were dialed.

    Certificates of Consul's proxies name only the service.
    """
    if identity.service != service or identity.instance not in ("", instance) or identity.cluster != cluster:
        actual = describe_service(f"{identity.service} ({identity.instance or 'no instance'})", identity.cluster)
        text = f"dialed {describe_service(f'{service} ({instance})', cluster)}, but the peer is {actual}"
        raise BadCertificate("wrong-identity", text)


class TrustBundle:
    """The trusted roots, with a cache of verified chains."""

    def __init__(self, roots_pem: Sequence[str] = ()) -> None:
        self._roots: list[x509.Certificate] = []
        for pem in roots_pem:
            self._roots.extend(x509.load_pem_x509_certificates(pem.encode()))
        self._validities: dict[tuple[bytes, ...], Validity | None] = {}
        """Cached results of :meth:`validity`.

        The same few peers connect repeatedly, and a signature check takes 100 µs.
        """

    def __len__(self) -> int:
        return len(self._roots)

    def issuer_of(self, certificate: x509.Certificate) -> x509.Certificate | None:
        """Return the root that directly issued a certificate; the longest-lived if there are several."""
        issuers = [root for root in self._roots if _issued(certificate, root)]
        return max(issuers, key=lambda root: root.not_valid_after_utc) if issuers else None

    def trusts_chain(self, chain_der: Sequence[bytes]) -> bool:
        """Whether ``chain_der[0]`` chains to a root, directly or through the others, ignoring validity periods."""
        return self.validity(chain_der) is not None

    def validity(self, chain_der: Sequence[bytes]) -> Validity | None:
        """Return the period in which the whole chain from ``chain_der[0]`` to a root is valid; None if untrusted."""
        chain = tuple(chain_der)
        if chain not in self._validities:
            if len(self._validities) >= CHAINS_MAX:
                self._validities.clear()
            self._validities[chain] = self._find_validity(chain)
        return self._validities[chain]

    def _find_validity(self, chain_der: tuple[bytes, ...]) -> Validity | None:
        chain = [x509.load_der_x509_certificate(der) for der in chain_der]
        if not chain:
            return None
        current, others = chain[0], chain[1:]
        path = [current]
        for _ in range(len(others) + 1):
            if (root := self.issuer_of(current)) is not None:
                path.append(root)
                return Validity(
                    max(item.not_valid_before_utc.timestamp() for item in path),
                    min(item.not_valid_after_utc.timestamp() for item in path),
                )
            parent = next((other for other in others if _is_ca(other) and _issued(current, other)), None)
            if parent is None:
                return None
            others.remove(parent)
            path.append(parent)
            current = parent
        return None


def check_trusted(chain_der: Sequence[bytes], bundle: TrustBundle, now_s: float) -> Validity:
    """Return the chain's validity period.

    Raises :class:`BadCertificate` unless the chain is trusted and currently valid. A resumed handshake verifies
    neither.
    """
    validity = bundle.validity(chain_der)
    if validity is None:
        raise BadCertificate("untrusted-certificate", UNTRUSTED_ROOT)
    if now_s > validity.until_s:
        raise BadCertificate("expired-certificate", "peer's certificate has expired, or its issuer's has")
    if now_s < validity.from_s:
        raise BadCertificate("untrusted-certificate", "peer's certificate is not valid yet, or its issuer's is not")
    return validity


def _issued(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def _is_ca(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False
