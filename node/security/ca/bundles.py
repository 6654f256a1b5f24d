"""Reads the certificates that a CA returns: PEM, DER or bare Base64, each as X.509 or PKCS #7. Pure."""

import base64
import warnings
from collections.abc import Iterable
from contextlib import suppress

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7

from node.errors import Refused
from node.host.text_files import NotText, decode_text
from raftstate.model.values import pem

Chain = list[x509.Certificate]
CERTIFICATES_MAX = 32
_DER_STARTS = (b"\x30\x80", b"\x30\x81", b"\x30\x82", b"\x30\x83")
"""A long ASN.1 sequence. No UTF-8 text begins like this."""
_PKCS7_LABELS = ("PKCS7", "CMS")
_UNREADABLE = (ValueError, NotText, UnsupportedAlgorithm, x509.InvalidVersion)


def parse_bundle(data: bytes) -> Chain:
    """Return the distinct certificates in a file. Raises Refused."""
    try:
        certificates = list(dict.fromkeys(item for der in _der_objects(data) for item in _certificates_in(der)))
        for certificate in certificates:  # these are parsed on first use
            _ = certificate.subject, certificate.issuer, certificate.public_key()
    except _UNREADABLE:
        certificates = []
    if not certificates:
        raise Refused("the chain must consist of certificates in PEM, DER or PKCS #7 format")
    if len(certificates) > CERTIFICATES_MAX:
        raise Refused(f"the chain has more than {CERTIFICATES_MAX} certificates")
    return certificates


def to_pem(certificates: Iterable[x509.Certificate]) -> str:
    """Return certificates as one PEM text."""
    return "".join(item.public_bytes(Encoding.PEM).decode() for item in certificates)


def _der_objects(data: bytes) -> list[bytes]:
    if data.startswith(_DER_STARTS):
        return [data]
    text = decode_text(data).replace("PKCS #7 SIGNED DATA", "PKCS7")
    if not (blocks := list(pem.blocks(text))):
        return [base64.b64decode(text)]
    return [base64.b64decode(item.body) for item in blocks if item.is_certificate or item.label in _PKCS7_LABELS]


def _certificates_in(der: bytes) -> Chain:
    """The content decides, because Active Directory Certificate Services labels PKCS #7 as ``CERTIFICATE``."""
    with suppress(ValueError):
        return [x509.load_der_x509_certificate(der)]
    with warnings.catch_warnings(action="ignore"):  # about BER, which many CAs write
        return pkcs7.load_der_pkcs7_certificates(der)
