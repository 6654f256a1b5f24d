"""The node CA of a cluster that issues its own node certificates: the trusted certificates and the signing key.

The servers share it through the replicated state, encrypted with the cluster key. A rotation has three steps: trust
the new CA in addition to the old one, sign with the new one, and drop the old one. Each step waits until every live
node has completed the previous one. The list of trusted certificates differs in each step, so its version identifies
the step.

In a routine rotation, the old CA cross-signs the new one, so a node that has missed the first step can still connect
and renew its certificate. A leaked CA vouches for nothing.

An automatic rotation relies on that cross-signature alone. It has one step, and so waits for no node. The old CA
stays trusted for years, and keeps signing HTTPS certificates.
"""

import datetime
from collections.abc import Sequence

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from msgspec.structs import replace

from node.errors import PkiError
from node.host.x509 import ca_certificate, key_pem
from node.security.ca.key_ring import KeyRing
from node.security.ca.policy import LeafRejected, parse_csr, verified_public_key
from node.security.ca.schedule import overlap
from node.security.ca.sealing import VERSION, seal, unseal
from node.security.tls.certificates import (
    CA_DAYS,
    certificate_pem,
    cross_sign,
    generate_ca,
    generate_successor,
    load_ca,
    sign_https,
    sign_node,
)
from node.security.tls.contexts import TlsFiles
from node.security.tls.expiry import trust_version
from raftstate.model.rows.cluster_keys import NODE_CA_NAME

HTTPS_HANDOVER = datetime.timedelta(days=7)
"""How long before its expiry a replaced CA stops signing HTTPS certificates, which would expire with it."""


class NeedsJoinKey(PkiError):
    """The node CA belongs to a cluster whose servers have a join key."""

    text = "the node CA is also encrypted with join.key: copy that file from another server"


class NodeCa(msgspec.Struct, frozen=True):
    """The state of the CA. The first trusted certificate is the one that signs node certificates."""

    trusted: tuple[str, ...]
    """Certificates, PEM."""
    key: str
    """Private key of the first certificate, PEM."""
    next_key: str = ""
    """In the first step of a rotation: private key of the second certificate."""
    signs_since: str = ""
    """When the first certificate started signing (RFC 3339); empty before any rotation."""
    rotation_id: str = ""
    """The ID of the request that started the rotation in progress, so that a retry is recognized."""
    retired: tuple[str, ...] = ()
    """The fingerprints of the CAs that earlier rotations have dropped."""
    next_signs_since: str = ""
    """In the first step of a rotation that is repeated after a restore: the backup's `signs_since`."""
    cross_signed: str = ""
    """While a replaced CA is trusted: the intermediates that follow each node certificate, PEM."""
    leaked: tuple[str, ...] = ()
    """The fingerprints of the trusted CAs whose keys have leaked."""
    previous: str = ""
    """The certificate of the CA that an automatic rotation has replaced, while it is still trusted. PEM."""
    previous_key: str = ""
    """Its private key, until a manual rotation starts."""
    leak_key_id: str = ""
    """The cluster key that was active when a leak was reported. Set until every live node has dropped the CAs."""

    @property
    def signer(self) -> x509.Certificate:
        return ca_certificate(self.trusted[0])

    @property
    def _all_trusted(self) -> tuple[str, ...]:
        return (*self.trusted, self.previous) if self.previous else self.trusted

    def has_trusted(self, der: bytes) -> bool:
        """Whether a CA is trusted, or was before a rotation."""
        return der in self.certificates or trust_version([der]) in self.retired

    def vouches_for(self, pem: str) -> bool:
        """Whether a CA is trusted, and its key has not leaked."""
        return _fingerprint(pem) in set(map(_fingerprint, self._all_trusted)).difference(self.leaked)

    @property
    def bundle(self) -> str:
        """The text of ``ca.pem``."""
        return "".join(self._all_trusted)

    @property
    def certificates(self) -> list[bytes]:
        """The trusted certificates, DER."""
        return [ca_certificate(pem).public_bytes(Encoding.DER) for pem in self._all_trusted]

    @property
    def version(self) -> str:
        return trust_version(self.certificates)

    def sealed(self, ring: KeyRing, join_key: bytes = b"") -> bytes:
        """Return the state encrypted, as it is replicated. ``join_key``: see `TlsFiles.join_key`."""
        data = msgspec.json.encode(self)
        return seal(seal(data, KeyRing(join_key), NODE_CA_NAME) if join_key else data, ring, NODE_CA_NAME)

    @classmethod
    def unsealed(cls, data: bytes, ring: KeyRing, join_key: bytes = b"") -> NodeCa:
        """Decrypt what `sealed` returned. Raises SealError, PkiError."""
        data = unseal(data, ring, NODE_CA_NAME)
        if not join_key and data.startswith(VERSION):
            raise NeedsJoinKey
        try:
            return msgspec.json.decode(unseal(data, KeyRing(join_key), NODE_CA_NAME) if join_key else data, type=cls)
        except (ValueError, RecursionError) as error:
            raise PkiError(f"the node CA in the replicated state cannot be read: {error}") from None

    @classmethod
    def from_files(cls, files: TlsFiles) -> NodeCa:
        """Load the CA from a TLS directory, which must contain the CA's key. Raises PkiError."""
        certificate, key = load_ca(files)
        return cls((certificate_pem(certificate).decode(),), key_pem(key).decode())

    def issue(
        self,
        csr_pem: str,
        node: str,
        role: str,
        datacenter: str,
        now: datetime.datetime,
        host_id: str = "",
        outlasts_s: int = 0,
    ) -> str:
        """Return a node's certificate for the key in a CSR, as PEM. Raises PkiError."""
        public = _public_key(csr_pem)
        certificate = sign_node(
            self.signer, _private_key(self.key), public, node, role, datacenter, now, host_id, outlasts_s
        )
        return certificate_pem(certificate).decode() + self.cross_signed

    def issue_https(self, csr_pem: str, names: Sequence[str], now: datetime.datetime) -> str:
        """Return a certificate for the HTTPS API, as PEM. Raises PkiError.

        After an automatic rotation, the old CA signs it. Go clients with only that CA would reject the
        cross-signature, because Go counts it against the path length.
        """
        public = _public_key(csr_pem)
        old = self.previous_certificate
        if old and self.previous_key and now < old.not_valid_after_utc - HTTPS_HANDOVER:
            return certificate_pem(sign_https(old, _private_key(self.previous_key), public, names, now)).decode()
        certificate = sign_https(self.signer, _private_key(self.key), public, names, now)
        return certificate_pem(certificate).decode() + self.cross_signed

    # -- rotation --------------------------------------------------------------------------------------------------

    @property
    def rotating(self) -> bool:
        return len(self.trusted) > 1

    @property
    def next_created_at(self) -> datetime.datetime:
        """In the first step of a rotation: when the rotation started."""
        return ca_certificate(self.trusted[1]).not_valid_after_utc - datetime.timedelta(days=CA_DAYS)

    def start_rotation(self, now: datetime.datetime, rotation_id: str = "") -> NodeCa:
        """Return the first step of a rotation. Raises PkiError if one is in progress."""
        if self.rotating:
            raise PkiError("a rotation of the node CA is in progress: wait until it has finished")
        certificate, key = generate_ca(now) if self.leaked else generate_successor(self.signer, now)
        trusted = (*self.trusted, certificate_pem(certificate).decode())
        return replace(
            self, trusted=trusted, next_key=key_pem(key).decode(), rotation_id=rotation_id, previous_key=""
        )

    def after_leak(self, now: datetime.datetime, rotation_id: str = "") -> NodeCa:
        """Return the state in which all trusted CAs are to be replaced. A rotation in progress finishes first."""
        leaked = replace(
            self, leaked=tuple(map(_fingerprint, self._all_trusted)), cross_signed="", rotation_id=rotation_id
        )
        return leaked if self.rotating else leaked.start_rotation(now, rotation_id)

    def advance_rotation(self, now: datetime.datetime) -> NodeCa:
        """Return the next step: the new CA signs, or the old one is dropped."""
        if self.next_key:
            return replace(
                self,
                trusted=self.trusted[::-1],
                key=self.next_key,
                next_key="",
                signs_since=self.next_signs_since or now.isoformat(),
                next_signs_since="",
                cross_signed=self._cross_sign(),
            )
        finished = NodeCa(
            self.trusted[:1],
            self.key,
            signs_since=self.signs_since,
            retired=self._replaced,
            leak_key_id=self.leak_key_id,
        )
        return (
            finished.after_leak(now, self.rotation_id) if _fingerprint(self.trusted[0]) in self.leaked else finished
        )

    def _cross_sign(self) -> str:
        old, new = map(ca_certificate, self.trusted)
        if self.leaked or new.subject != old.subject:
            return ""
        return certificate_pem(cross_sign(new, old, _private_key(self.key))).decode() + self.cross_signed

    def renewed(self, now: datetime.datetime) -> NodeCa:
        """Return the result of an automatic rotation. Raises PkiError if a manual one is in progress."""
        signing = self.without_previous().start_rotation(now).advance_rotation(now)
        new, old = signing.trusted
        return replace(signing, trusted=(new,), previous=old, previous_key=self.key, retired=signing._replaced)

    @property
    def previous_certificate(self) -> x509.Certificate | None:
        return ca_certificate(self.previous) if self.previous else None

    @property
    def previous_trusted_until(self) -> datetime.datetime | None:
        """When `previous` is dropped: at its expiry, or as much later as its rotation was overdue.

        So hosts can return after a late rotation too, and a clock that jumps past the expiry locks none out.
        """
        previous = self.previous_certificate
        if previous is None or self.rotating:  # a manual rotation drops it
            return None
        return datetime.datetime.fromisoformat(self.signs_since) + overlap(previous)

    def without_previous(self) -> NodeCa:
        return replace(self, previous="", previous_key="", cross_signed="")

    @property
    def _replaced(self) -> tuple[str, ...]:
        """The fingerprints of the CAs that have signed before the current one."""
        outgoing = () if self.next_key else self.trusted[1:]
        return (*self.retired, *map(_fingerprint, outgoing))

    def rotation_to(self, saved: NodeCa) -> NodeCa | None:
        """Return the first step of a rotation to a backup's CA, if that has replaced this one or was about to."""
        if self.rotating:
            return None
        own = self.trusted[0]
        if saved.next_key and saved.trusted[0] == own:
            return saved
        if saved.previous and saved.trusted == self.trusted and not self.signs_since:  # rebuilt from its key alone
            return saved
        if _fingerprint(own) not in saved._replaced:
            return None
        trusted = own, saved.trusted[0]
        return NodeCa(trusted, self.key, saved.key, retired=saved.retired, next_signs_since=saved.signs_since)


def _public_key(csr_pem: str) -> ec.EllipticCurvePublicKey:
    try:
        return verified_public_key(parse_csr(csr_pem))
    except LeafRejected as error:
        raise PkiError(str(error)) from None


def _fingerprint(pem: str) -> str:
    return trust_version([ca_certificate(pem).public_bytes(Encoding.DER)])


def _private_key(pem: str) -> ec.EllipticCurvePrivateKey:
    key = load_pem_private_key(pem.encode(), None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise PkiError("the key of the node CA is not an elliptic-curve key")
    return key
