"""Requests to a gateway, and the certificate that it presents."""

import asyncio
import ssl
import urllib.error
import urllib.request
from contextlib import closing

from cryptography import x509

from raftstate.model.proxy.sidecar import ListenerCertificate


def get(url: str, trusted: str | None = None) -> tuple[int, str]:
    """Return status and body; 0 where nobody listens. ``trusted``: a certificate that HTTPS may show."""
    tls = ssl.create_default_context(cadata=trusted) if trusted else None
    try:
        with closing(urllib.request.urlopen(url, timeout=10, context=tls)) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError:
        return 0, ""


def client(**versions: ssl.TLSVersion) -> ssl.SSLContext:
    """Return the TLS of a client that takes any certificate."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    for name, version in versions.items():
        setattr(context, name, version)
    return context


async def shown(port: int, name: str | None, **versions: ssl.TLSVersion) -> tuple[int, str]:
    """Return the serial number of the certificate that a client is shown, and the version of TLS."""
    _, writer = await asyncio.open_connection(
        "127.0.0.1", port, ssl=client(**versions), server_hostname=name or "127.0.0.1"
    )
    tls = writer.get_extra_info("ssl_object")
    der = tls.getpeercert(binary_form=True)
    writer.close()
    return x509.load_der_x509_certificate(der).serial_number, tls.version()


def serial(certificate: ListenerCertificate) -> int:
    return x509.load_pem_x509_certificate(certificate.certificate.encode()).serial_number
