"""The certificate chains of a TLS peer, in DER and leaf first."""

from __future__ import annotations

import ssl
import sys
from typing import Any

_METHODS_ARE_PUBLIC = sys.version_info >= (3, 13)


def sent_chain(ssl_object: Any) -> list[bytes]:
    """Return the certificates that the peer has sent."""
    if _METHODS_ARE_PUBLIC:
        return list(ssl_object.get_unverified_chain())
    return _to_der(ssl_object._sslobj.get_unverified_chain())


def verified_chain(ssl_object: Any) -> list[bytes]:
    """Return the path that OpenSSL has verified, which ends with the trust anchor; empty if there is none."""
    if _METHODS_ARE_PUBLIC:
        return list(ssl_object.get_verified_chain())
    return _to_der(ssl_object._sslobj.get_verified_chain())


def _to_der(chain: list[Any] | None) -> list[bytes]:
    return [ssl.PEM_cert_to_DER_cert(certificate.public_bytes()) for certificate in chain or ()]
