"""Certificate building blocks shared by the node CA and the mesh CA."""

import datetime
import os
from functools import lru_cache

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftstate.model.rows.hosts import SERIAL_RANDOM_BYTES, serial_for

SKEW = datetime.timedelta(minutes=5)
"""Certificates are backdated by this much, since the clocks of hosts differ."""
LONG_SKEW = datetime.timedelta(days=1)
"""The same for certificates that are valid for years. A host may issue them at boot, before its clock is set."""
COMMON_NAME_BYTES_MAX = 64


@lru_cache(maxsize=8)
def ca_certificate(pem: str) -> x509.Certificate:
    """Parse a CA's certificate. Each scrape of the metrics asks for the same few. Raises ValueError."""
    return x509.load_pem_x509_certificate(pem.encode())


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a private key's PEM, unencrypted."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def common_name(text: str, suffix: str = "") -> x509.NameAttribute[str]:
    """Return a common name. ``text`` is cut between two characters, so that it fits with the ASCII ``suffix``."""
    start = text.encode()[: COMMON_NAME_BYTES_MAX - len(suffix)].decode(errors="ignore")
    return x509.NameAttribute(x509.NameOID.COMMON_NAME, start + suffix)


def certificate_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    valid: tuple[datetime.datetime, datetime.datetime],
    serial: int = 0,
    *,
    ca: bool,
    path_length: int | None = None,
    handshakes: bool = True,
) -> x509.CertificateBuilder:
    """Return a certificate builder without SANs or a signature. If ``serial`` is 0, a random serial is used.

    ``ca`` allows the key to sign certificates, and ``handshakes`` allows it to sign TLS handshakes.
    """
    usage = x509.KeyUsage(
        digital_signature=handshakes,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(serial or x509.random_serial_number())
        .not_valid_before(valid[0])
        .not_valid_after(valid[1])
        .add_extension(x509.BasicConstraints(ca=ca, path_length=path_length), critical=True)
        .add_extension(usage, critical=True)
    )


def new_serial(host_id: str) -> int:
    """Return a random serial number that contains a host's ID, if there is one."""
    return serial_for(host_id, os.urandom(SERIAL_RANDOM_BYTES)) if host_id else x509.random_serial_number()


def extension_of[E: x509.ExtensionType](certificate: x509.Certificate, kind: type[E]) -> E | None:
    """Return an extension; None if it is absent, or if the extensions are in a form that only OpenSSL reads."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType, ValueError, TypeError:
        return None


def key_id_of(certificate: x509.Certificate) -> bytes:
    """Return the subject key identifier, which the issuer is free to choose; empty if there is none."""
    identifier = extension_of(certificate, x509.SubjectKeyIdentifier)
    return identifier.digest if identifier is not None else b""


def issuer_key_id(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """Return the extension by which a certificate names its issuer (RFC 5280, section 4.2.1.2).

    It must copy the issuer's identifier: Consul, for one, computes it differently, and OpenSSL rejects a mismatch.
    """
    key_id = key_id_of(issuer) or x509.SubjectKeyIdentifier.from_public_key(issuer.public_key()).digest
    return x509.AuthorityKeyIdentifier(key_id, None, None)


def are_confusable(first: x509.Certificate, second: x509.Certificate) -> bool:
    """Whether OpenSSL may take one CA for the other. It picks an issuer by name and key identifier, not by key."""
    key_ids = {key_id_of(first), key_id_of(second)} - {b""}
    return len(key_ids) < 2 and canonical_name(first.subject) == canonical_name(second.subject)


def canonical_name(name: x509.Name) -> str:
    """Return a name without case or white space, which OpenSSL ignores when it compares names."""
    return "".join("".join(str(attribute.value) for attribute in name).lower().split())
