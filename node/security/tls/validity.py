"""The validity period of node certificates: its end is enforced, and its start is not.

A certificate or CA that was issued while a clock ran ahead starts in the future. Rejecting it would protect nothing,
and its node could not connect to replace it. OpenSSL checks either both dates or neither, so expiry is checked here.
"""

from __future__ import annotations

import ssl
import time
from typing import Any

from node.errors import PkiError

EXPIRED = "its certificate has expired"
_X509_V_FLAG_NO_CHECK_TIME = 0x200000


class CertificateExpired(PkiError):
    """A peer's certificate has expired, or one of the CAs that it depends on."""


def defer_date_checks(context: ssl.SSLContext) -> None:
    """Leave the dates to `require_unexpired`, which must then be called for every connection."""
    context.verify_flags |= _X509_V_FLAG_NO_CHECK_TIME


def require_unexpired(ssl_object: Any) -> None:
    """Raise CertificateExpired unless the peer's whole chain is unexpired."""
    chain = ssl_object._sslobj.get_verified_chain() or ()  # the public method needs Python 3.13
    ends = (ssl.cert_time_to_seconds(certificate.get_info()["notAfter"]) for certificate in chain)
    if min(ends, default=0) < time.time():
        raise CertificateExpired(EXPIRED)
