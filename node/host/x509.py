"""Certificate building blocks shared by the node CA and the mesh CA."""

from __future__ import annotations

import datetime
import os

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftstate.model.hosts import SERIAL_RANDOM_BYTES, serial_for

SKEW = datetime.timedelta(minutes=5)
"""Certificates are backdated by this much, since the clocks of hosts differ."""
LONG_SKEW = datetime.timedelta(days=1)
"""The same for certificates that are valid for years. A host may issue them at boot, before its clock is set."""


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a private key's PEM, unencrypted."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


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
