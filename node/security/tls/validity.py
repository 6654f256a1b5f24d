"""The validity period of node certificates: its end is enforced, and its start is not.

A certificate or CA that was issued while a clock ran ahead starts in the future. Rejecting it would protect nothing,
and its node could not connect to replace it. OpenSSL checks either both dates or neither, so expiry is checked here.

A node CA is trusted for as long as it is in ``ca.pem``, like any trust anchor in RFC 5280 (section 6.1). Otherwise,
servers that were off when it expired could never rotate it. The certificates that it had issued expire with it.
"""

import ssl
import time
from typing import Any

lazy from cryptography import x509

from node.errors import PkiError

EXPIRED = "its certificate has expired"
_X509_V_FLAG_NO_CHECK_TIME = 0x200000


class CertificateExpired(PkiError):
    """A peer's certificate has expired, or an intermediate that it depends on."""


def defer_date_checks(context: ssl.SSLContext) -> None:
    """Leave the dates to `require_unexpired`, which must then be called for every connection."""
    context.verify_flags |= _X509_V_FLAG_NO_CHECK_TIME


def require_unexpired(ssl_object: Any) -> None:
    """Raise CertificateExpired unless the peer's certificate and its intermediates are unexpired."""
    chain = ssl_object.get_verified_chain()
    if not chain:
        raise CertificateExpired(EXPIRED)
    leaf_end_s = ssl.cert_time_to_seconds(ssl_object.getpeercert()["notAfter"])
    if min([leaf_end_s, *map(_end_s, chain[1:-1])]) < time.time():
        raise CertificateExpired(EXPIRED)


def trust_anchor(ssl_object: Any) -> str:
    """Return the CA that has verified the peer, in PEM format."""
    return ssl.DER_cert_to_PEM_cert(ssl_object.get_verified_chain()[-1])


def _end_s(der: bytes) -> float:
    return x509.load_der_x509_certificate(der).not_valid_after_utc.timestamp()
