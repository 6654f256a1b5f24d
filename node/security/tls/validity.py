"""The validity period of node certificates: its end is enforced, and its start is not.

A certificate or CA that was issued while a clock ran ahead starts in the future. Rejecting it would protect nothing,
and its node could not connect to replace it. OpenSSL checks either both dates or neither, so expiry is checked here.

A node CA is trusted for as long as it is in ``ca.pem``, like any trust anchor in RFC 5280 (section 6.1). Otherwise,
servers that were off when it expired could never rotate it. The certificates that it had issued expire with it.
"""

from __future__ import annotations

import ssl
import time
from typing import Any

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
    chain = _chain(ssl_object)
    ends = (ssl.cert_time_to_seconds(item.get_info()["notAfter"]) for item in chain[:-1] or chain)
    if min(ends, default=0) < time.time():
        raise CertificateExpired(EXPIRED)


def trust_anchor(ssl_object: Any) -> str:
    """Return the CA that has verified the peer, in PEM format."""
    return str(_chain(ssl_object)[-1].public_bytes())


def _chain(ssl_object: Any) -> list[Any]:
    return ssl_object._sslobj.get_verified_chain() or []  # the public method needs Python 3.13
