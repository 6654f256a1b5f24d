"""Builds the mesh CA's certificates: roots, cross-signed roots and leaves. Times and serial numbers are arguments."""

import datetime
from ipaddress import ip_address

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from node.errors import NodeError
from node.host.x509 import SKEW, certificate_builder, common_name, issuer_key_id, key_id_of
from node.security.ca.policy import LeafPlan
from raftstate.model.rows.certificates import CARoot
from raftstate.model.values.address import is_ip
from raftstate.model.values.times import format_time

ROOT_DAYS = 3650


class SigningError(NodeError):
    """The CA's root or key cannot be used; the message includes the fix."""

    code = "ca"


class Signer(msgspec.Struct, frozen=True):
    """A root with its decrypted key."""

    root: CARoot
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @classmethod
    def load(cls, root: CARoot, key_pem: bytes) -> Signer:
        """Load a root and its key. Raises SigningError if they do not match."""
        try:
            certificate = x509.load_pem_x509_certificate(root.root_cert.encode())
            key = load_pem_private_key(key_pem, None)
        except (ValueError, TypeError) as error:
            raise SigningError(f"root {root.id} cannot be read ({error}): rotate with `lictor ca rotate`") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise SigningError(f"the key of root {root.id} does not belong to it: rotate with `lictor ca rotate`")
        return cls(root, certificate, key)


class Signed(msgspec.Struct, frozen=True):
    """A root, and the verified chain in PEM that an external CA has issued for it."""

    signer: Signer
    chain: str


def new_key() -> ec.EllipticCurvePrivateKey:
    """Generate a P-256 key."""
    return ec.generate_private_key(ec.SECP256R1())


def load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Load a key that `new_key` generated."""
    key = load_pem_private_key(pem, None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def default_key_id(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return the identifier of a root's key, unless an external CA chooses another."""
    return x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest


def general_name(host: str) -> x509.GeneralName:
    """Return the subject alternative name for a DNS name or an IP address."""
    return x509.IPAddress(ip_address(host)) if is_ip(host) else x509.DNSName(host)


def _ca_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    key_id: bytes,
    validity: tuple[datetime.datetime, datetime.datetime],
    trust_domain: str,
) -> x509.CertificateBuilder:
    return (
        certificate_builder(subject, issuer, key, validity, ca=True)
        .add_extension(x509.SubjectKeyIdentifier(key_id), critical=False)
        .add_extension(
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"spiffe://{trust_domain}")]), critical=False
        )
    )


def create_root(
    trust_domain: str,
    key: ec.EllipticCurvePrivateKey,
    now: datetime.datetime,
    backdated: datetime.timedelta = SKEW,
    name: x509.Name | None = None,
    key_id: bytes = b"",
) -> CARoot:
    """Create a self-signed root that is not active yet."""
    public_key = key.public_key()
    key_id = key_id or default_key_id(key)
    # The key's id makes the names of successive roots differ, so that verifiers find chains by name.
    name = name or x509.Name([common_name(f"Lictor CA {key_id[:6].hex()}")])
    validity = now - backdated, now + datetime.timedelta(days=ROOT_DAYS)
    certificate = _ca_builder(name, name, public_key, key_id, validity, trust_domain).sign(key, hashes.SHA256())
    return CARoot(
        id=certificate.fingerprint(hashes.SHA1()).hex(":"),  # noqa: S303 - Consul's id of a root, not a protection
        name="Lictor CA Root Cert",
        root_cert=certificate.public_bytes(Encoding.PEM).decode(),
        serial_number=certificate.serial_number & (2**63 - 1),
        signing_key_id=key_id.hex(":"),
        not_before=format_time(certificate.not_valid_before_utc),
        not_after=format_time(certificate.not_valid_after_utc),
    )


def cross_sign(new_root: CARoot, old: Signer, trust_domain: str, now: datetime.datetime) -> str:
    """Return the new root signed by the old root, in PEM, for verifiers that trust only the old root."""
    new = x509.load_pem_x509_certificate(new_root.root_cert.encode())
    key = new.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    not_before = min(now - SKEW, old.certificate.not_valid_before_utc)  # the old root may have expired
    validity = not_before, min(new.not_valid_after_utc, old.certificate.not_valid_after_utc)
    certificate = (
        _ca_builder(new.subject, old.certificate.subject, key, key_id_of(new), validity, trust_domain)
        .add_extension(issuer_key_id(old.certificate), critical=False)
        .sign(old.key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM).decode()


def sign_leaf(plan: LeafPlan, signer: Signer, *, now: datetime.datetime, ttl_s: float, serial: int) -> str:
    """Return a leaf in PEM. It expires no later than its root. Raises SigningError if that has expired."""
    if signer.certificate.not_valid_after_utc <= now:
        raise SigningError(f"by the leader's clock, the root expired at {signer.root.not_after}: see `lictor status`")
    identity = plan.spiffe_id
    names = [common_name(plan.common_name)]
    if plan.instance:
        names.append(x509.NameAttribute(NameOID.USER_ID, plan.instance))
    uris = [x509.UniformResourceIdentifier(identity.uri())] if identity else []
    usages = [*([ExtendedKeyUsageOID.CLIENT_AUTH] if identity else []), ExtendedKeyUsageOID.SERVER_AUTH]
    hosts = map(general_name, dict.fromkeys((*plan.hosts, *plan.optional_hosts)))
    ttl = datetime.timedelta(seconds=ttl_s)
    not_before = now - min(SKEW, ttl / 4)
    validity = not_before, min(not_before + ttl, signer.certificate.not_valid_after_utc)
    certificate = (
        certificate_builder(x509.Name(names), signer.certificate.subject, plan.public_key, validity, serial, ca=False)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName([*uris, *hosts]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(plan.public_key), critical=False)
        .add_extension(issuer_key_id(signer.certificate), critical=False)
        .sign(signer.key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM).decode()
