"""TLS client contexts for servers outside the mesh, which verify names and certificates as Go does."""

import ssl

from proxy.net.memory_file import memory_file
from proxy.net.system_cas import trust_system_cas
from raftstate.model.values import pem


def tls_client_context() -> ssl.SSLContext:
    """Return a context that trusts the system's CAs. Loading them takes tenths of a second."""
    context = context_without_cas()
    trust_system_cas(context)
    return context


def context_without_cas() -> ssl.SSLContext:
    """Return a context that trusts no CA yet.

    ``ssl.create_default_context`` would reject certificates without an authority key identifier.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def trust_pem(context: ssl.SSLContext, bundle: str | bytes) -> None:
    """Add the CA certificates of a PEM bundle to a context, ignoring any other content. Raises ValueError."""
    certificates = pem.certificates(bundle)
    if not certificates:
        raise ValueError("has no certificate in PEM format")
    with memory_file(certificates.encode()) as path:  # `cadata` skips blocks labelled TRUSTED CERTIFICATE
        try:
            context.load_verify_locations(path)
        except ssl.SSLError:
            raise ValueError("has a damaged certificate") from None


def context_trusting(ca_file: str) -> ssl.SSLContext:
    """Return a context that trusts the CAs in a file, or the system's if the path is empty. Raises OSError."""
    if not ca_file:
        return tls_client_context()
    context = context_without_cas()
    context.load_verify_locations(ca_file)
    return context
