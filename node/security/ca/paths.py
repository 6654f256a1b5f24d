"""Has OpenSSL build and validate certification paths (RFC 5280, section 6).

Python reaches OpenSSL's path builder only through a handshake, so one is run in memory. The verifier of
``cryptography`` applies the rules of the Web PKI, which exclude URI constraints and some algorithms of private CAs.
"""

import ssl
from contextlib import suppress

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from node.errors import Refused
from node.host.x509 import key_pem
from node.security.ca.bundles import Chain, to_pem
from proxy.net.memory_file import memory_file


class InvalidPath(Refused):
    """A certificate does not verify. The message is OpenSSL's reason."""


def build_path(
    key: ec.EllipticCurvePrivateKey,
    leaf_pem: str,
    intermediates: Chain,
    anchor: x509.Certificate,
    *,
    mutual: bool = False,
) -> Chain:
    """Return a TLS server certificate's issuers in order, ending with the trust anchor. Raises InvalidPath.

    With ``mutual``, the certificate must be valid for a TLS client too.
    """
    identity = key_pem(key) + (leaf_pem + to_pem(intermediates)).encode()
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    try:
        server_context = _context(ssl.PROTOCOL_TLS_SERVER, identity, anchor)
        server_context.verify_mode = ssl.CERT_REQUIRED if mutual else ssl.CERT_NONE
        server = server_context.wrap_bio(to_server, to_client, server_side=True)
        client = _context(ssl.PROTOCOL_TLS_CLIENT, identity, anchor).wrap_bio(to_client, to_server)
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        for side in (client, server):
            side.do_handshake()
    except ssl.SSLError as error:
        raise InvalidPath(getattr(error, "verify_message", None) or error.reason or str(error)) from None
    return [x509.load_der_x509_certificate(der) for der in client.get_verified_chain()[1:]]


def _context(protocol: int, identity: bytes, anchor: x509.Certificate) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_ecdh_curve("prime256v1")  # with one group, the handshake never needs an extra round trip
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(cadata=to_pem([anchor]))
    with memory_file(identity) as file:
        context.load_cert_chain(file)
    return context
